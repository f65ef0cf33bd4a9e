// A backup tool's part in tests/kubernetes/volumes/changed_blocks.rs, with the sidecar's own client library.
//
// changed-blocks NAMESPACE SNAPSHOT [BASE] prints the offset and the size of each range that has changed, or is allocated.
package main

import (
	"context"
	"fmt"
	"log"
	"os"

	"github.com/kubernetes-csi/external-snapshot-metadata/pkg/iterator"
	"k8s.io/client-go/rest"
)

type printer struct{}

func (printer) SnapshotMetadataIteratorRecord(_ int, record iterator.IteratorMetadata) error {
	for _, block := range record.BlockMetadata {
		fmt.Println(block.ByteOffset, block.SizeBytes)
	}
	return nil
}

func (printer) SnapshotMetadataIteratorDone(int) error {
	return nil
}

func list(arguments []string) error {
	config, err := rest.InClusterConfig()
	if err != nil {
		return err
	}
	clients, err := iterator.BuildClients(config)
	if err != nil {
		return err
	}
	wanted := iterator.Args{Clients: clients, Emitter: printer{}, Namespace: arguments[0], SnapshotName: arguments[1]}
	if len(arguments) > 2 {
		wanted.PrevSnapshotName = arguments[2]
	}
	return iterator.GetSnapshotMetadata(context.Background(), wanted)
}

func main() {
	if err := list(os.Args[1:]); err != nil {
		log.Fatal(err)
	}
}
