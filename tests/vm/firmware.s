# The whole guest of tests/vm/cases/migration.rs: firmware for QEMU's machine "pc", in real mode. An operating system would take
# minutes to boot in an emulator within an emulator.
#
# It writes the records of tests/vm-agent/records.rs to a virtio disk (legacy interface), one at a time, and reads the previous one
# back. It accepts a write cache and never flushes, so each write has to be durable when it completes. On the debug port it prints
# the number of each completed write in hexadecimal. If it cannot go on, it prints "error: " and the cause, and stops. A request has
# no time limit, as the tests stall the disk on purpose.

        .code16
        .text

        .set DEBUG_PORT, 0xe9
        .set DISK_CONFIG, 0x80000000 | 4 << 11  # PCI slot 4
        .set DISK_ID, 0x10011af4                # a virtio disk that has the legacy interface
        .set DISK, 0xc000                       # the ports that the disk gets, and its registers
        .set FEATURES, DISK + 4
        .set QUEUE_PAGE, DISK + 8
        .set QUEUE_SIZE, DISK + 12
        .set NOTIFY, DISK + 16
        .set DEVICE_STATUS, DISK + 18
        .set FEATURE_FLUSH, 1 << 9
        .set READ, 0
        .set WRITE, 1
        .set NEXT, 1                            # flags of a descriptor
        .set DEVICE_WRITES, 2

        # Memory, which is zero at the start. Each request uses the descriptors 0 to 2.
        .set AVAILABLE_RING, 0x1000             # these two words hold the rings' addresses
        .set USED_RING, 0x1002
        .set INDEX, 2                           # its offset in a ring
        .set HEADER, 0x3000
        .set RESULT, 0x3010
        .set BLOCK, 0x4000
        .set BLOCK_BYTES, 4096
        .set STACK, 0x8000
        .set DESCRIPTORS, 0x8000                # the queue, which has the rest of the segment
        .set MIN_ENTRIES, 3
        .set MAX_ENTRIES, 1024
        .set PAGE_BYTES, 4096

        .macro send port, value, register=%al
        mov $\port, %dx
        mov $\value, \register
        out \register, %dx
        .endm

        # Reports the cause and stops, unless the flags meet the condition of a jump.
        .macro require condition, cause
        j\condition .Lmet\@
        call fail
        .asciz "error: \cause\n"
.Lmet\@:
        .endm

start:  mov $STACK, %sp
        # The timer ticks 18 times a second. Waiting for it limits the rate, and leaves the CPU to the node.
        movw $tick - start, 8 * 4
        movw $0xf000, 8 * 4 + 2
        send 0x20, 0x11
        send 0x21, 8
        send 0x21, 4
        send 0x21, 3                            # interrupts end by themselves
        send 0x21, 0xfe
        send 0x43, 0x34
        send 0x40, 0
        send 0x40, 0

        send 0xcf8, DISK_CONFIG, %eax
        mov $0xcfc, %dx
        in %dx, %eax
        cmp $DISK_ID, %eax
        require e, "PCI slot 4 has no legacy virtio disk"
        send 0xcf8, (DISK_CONFIG + 0x10), %eax
        send 0xcfc, DISK, %eax
        send 0xcf8, (DISK_CONFIG + 4), %eax
        send 0xcfc, 5, %ax                      # enables its ports and its access to memory
        send DEVICE_STATUS, 3
        send FEATURES, FEATURE_FLUSH, %eax

        # The device decides the queue's size, and with it where the rings are. QEMU 10.0.13 ignores `queue-size` here.
        mov $QUEUE_SIZE, %dx
        in %dx, %ax
        cmp $MIN_ENTRIES, %ax
        require ae, "the queue is too small"
        cmp $MAX_ENTRIES, %ax
        require be, "the queue is too large"
        imul $16, %ax, %si
        add $DESCRIPTORS, %si
        mov %si, AVAILABLE_RING
        # That ring has 6 bytes, and 2 for each entry. The used ring begins on the next page.
        shl %ax
        add %ax, %si
        add $6 + PAGE_BYTES - 1, %si
        and $-PAGE_BYTES, %si
        mov %si, USED_RING
        send QUEUE_PAGE, (DESCRIPTORS >> 12), %eax
        send DEVICE_STATUS, 7

        movl $HEADER, DESCRIPTORS
        movl $16, DESCRIPTORS + 8
        movl $1 << 16 | NEXT, DESCRIPTORS + 12
        movl $BLOCK, DESCRIPTORS + 16
        movl $BLOCK_BYTES, DESCRIPTORS + 24
        movw $2, DESCRIPTORS + 30
        movl $RESULT, DESCRIPTORS + 32
        movl $1, DESCRIPTORS + 40
        movw $DEVICE_WRITES, DESCRIPTORS + 44
        sti

        xor %ebp, %ebp                          # the record's number
record: imul $BLOCK_BYTES, %ebp, %eax
        mov $BLOCK, %di
1:      mov %eax, (%di)
        inc %eax
        add $8, %di
        cmp $BLOCK + BLOCK_BYTES, %di
        jne 1b
        movb $WRITE, HEADER
        movw $NEXT, DESCRIPTORS + 28
        mov %ebp, %ebx
        call request
        call report

        sub $1, %ebx
        jc 2f
        movb $READ, HEADER
        movw $NEXT | DEVICE_WRITES, DESCRIPTORS + 28
        call request
        imul $BLOCK_BYTES, %ebx, %eax
        cmp %eax, BLOCK
        require e, "a block has other data than was written"
2:      inc %ebp
        jmp record

# Sends the request for block %ebx, and waits for its result.
request:
        imul $BLOCK_BYTES / 512, %ebx, %eax
        mov %eax, HEADER + 8
        movb $0xff, RESULT
        mov AVAILABLE_RING, %si
        mov USED_RING, %di
        incw INDEX(%si)
        send NOTIFY, 0, %ax
1:      hlt
        mov INDEX(%di), %ax
        cmp INDEX(%si), %ax
        jne 1b
        cmpb $0, RESULT
        require e, "a request failed"
        ret

# Prints %bp as a line of 4 digits.
report: mov $4, %cx
1:      rol $4, %bp
        mov %bp, %si
        and $15, %si
        mov %cs:digits - start(%si), %al
        out %al, $DEBUG_PORT
        loop 1b
        send DEBUG_PORT, 10
        ret

# Prints the text that follows the call, and stops.
fail:   pop %si
1:      lodsb %cs:(%si)
        test %al, %al
        jz 2f
        out %al, $DEBUG_PORT
        jmp 1b
2:      hlt
        jmp 2b

tick:   iret

digits: .ascii "0123456789abcdef"

        # The CPU starts here.
        .org 0xfff0
        ljmp $0xf000, $0
        .org 0x10000
