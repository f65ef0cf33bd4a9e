// Package libnbd replaces libnbd's Go binding, which is not available as a module. KubeVirt needs the binding for its backups,
// and CDI for VMware's disks. The tests use neither, so every call is refused.
package libnbd

const (
	CONTEXT_BASE_ALLOCATION   = "base:allocation"
	CONTEXT_QEMU_DIRTY_BITMAP = "qemu:dirty-bitmap:"
	CMD_FLAG_REQ_ONE          = 8
	STATE_HOLE                = 1
	STATE_ZERO                = 2
	STATE_DIRTY               = 1
)

type (
	Libnbd             struct{}
	LibnbdError        struct{}
	LibnbdExtent       struct{ Length, Flags uint64 }
	PreadOptargs       struct{}
	BlockStatusOptargs struct {
		Flags    uint32
		FlagsSet bool
	}
	ExtentCallback   func(string, uint64, []uint32, *int) int
	Extent64Callback func(string, uint64, []LibnbdExtent, *int) int
)

var refused = &LibnbdError{}

func (*LibnbdError) Error() string { return "this build has no libnbd" }

func Create() (*Libnbd, error) { return nil, refused }

func (*Libnbd) AddMetaContext(string) error                                           { return refused }
func (*Libnbd) BlockStatus(uint64, uint64, ExtentCallback, *BlockStatusOptargs) error { return refused }
func (*Libnbd) BlockStatus64(uint64, uint64, Extent64Callback, *BlockStatusOptargs) error {
	return refused
}
func (*Libnbd) CanMetaContext(string) (bool, error)       { return false, refused }
func (*Libnbd) Close() *LibnbdError                       { return refused }
func (*Libnbd) ConnectUnix(string) error                  { return refused }
func (*Libnbd) ConnectUri(string) error                   { return refused }
func (*Libnbd) GetSize() (uint64, error)                  { return 0, refused }
func (*Libnbd) Pread([]byte, uint64, *PreadOptargs) error { return refused }
func (*Libnbd) SetExportName(string) error                { return refused }
