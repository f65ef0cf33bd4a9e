# The whole guest of tests/vm/cases/migration.rs: firmware for QEMU's machine "pc", in real mode. An operating system would take
# minutes to boot in an emulator within an emulator.
#
# It writes the records of tests/vm-agent/records.rs to a virtio disk (legacy interface), one at a time, and reads the previous one
# back. It accepts a write cache and never flushes, so each write has to be durable when it completes. On the debug port it prints
# the number of each completed write in hexadecimal, or "error" once.

        .code16
        .text

        .set DEBUG_PORT, 0xe9
        .set DISK_CONFIG, 0x80000000 | 4 << 11  # PCI slot 4
        .set DISK, 0xc000                       # the ports that the disk gets, and its registers
        .set FEATURES, DISK + 4
        .set QUEUE_PAGE, DISK + 8
        .set NOTIFY, DISK + 16
        .set DEVICE_STATUS, DISK + 18
        .set FEATURE_FLUSH, 1 << 9
        .set READ, 0
        .set WRITE, 1
        .set NEXT, 1                            # flags of a descriptor
        .set DEVICE_WRITES, 2

        # Memory, which is zero at the start. The queue has 4 entries, and each request uses the descriptors 0 to 2.
        .set DESCRIPTORS, 0x1000
        .set AVAILABLE_INDEX, DESCRIPTORS + 4 * 16 + 2
        .set USED_INDEX, 0x2002
        .set HEADER, 0x3000
        .set RESULT, 0x3010
        .set BLOCK, 0x4000
        .set BLOCK_BYTES, 4096
        .set STACK, 0x8000

        .macro send port, value, register=%al
        mov $\port, %dx
        mov $\value, \register
        out \register, %dx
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

        send 0xcf8, (DISK_CONFIG + 0x10), %eax
        send 0xcfc, DISK, %eax
        send 0xcf8, (DISK_CONFIG + 4), %eax
        send 0xcfc, 5, %ax                      # enables its ports and its access to memory
        send DEVICE_STATUS, 3
        send FEATURES, FEATURE_FLUSH, %eax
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
        jne fail
2:      inc %ebp
        jmp record

# Sends the request for block %ebx, and waits for its result.
request:
        imul $BLOCK_BYTES / 512, %ebx, %eax
        mov %eax, HEADER + 8
        movb $0xff, RESULT
        incw AVAILABLE_INDEX
        send NOTIFY, 0, %ax
1:      hlt
        mov USED_INDEX, %ax
        cmp AVAILABLE_INDEX, %ax
        jne 1b
        cmpb $0, RESULT
        jne fail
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

fail:   .irp letter, 'e', 'r', 'r', 'o', 'r', 10
        send DEBUG_PORT, \letter
        .endr
1:      hlt
        jmp 1b

tick:   iret

digits: .ascii "0123456789abcdef"

        # The CPU starts here.
        .org 0xfff0
        ljmp $0xf000, $0
        .org 0x10000
