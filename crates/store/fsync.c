/*
 * On Linux, sled flushes its log with sync_file_range and then reuses old segments as if that were an fsync.
 * But the data may still be in the disk's cache, so a power loss can keep the new write and lose the one
 * before it, and with it a whole checkpoint.
 *
 * This definition overrides the C library's in every program that links the store. Only sled calls it.
 */
#include <sys/types.h>
#include <unistd.h>

int sync_file_range(int file, off64_t from, off64_t bytes, unsigned int flags) {
    (void)from;
    (void)bytes;
    (void)flags;
    return fdatasync(file);
}
