/*
 * sled writes its log with sync_file_range, takes that for an fsync, and then uses old parts of the file again. But it leaves the data
 * in the disk's cache, and a power cut may keep the new write and lose the one before it: then a whole checkpoint is gone.
 *
 * This takes the place of the C library's function in every program that has the store, so that sled gets the fsync it counts on.
 * Nothing else here calls it.
 */
#include <sys/types.h>
#include <unistd.h>

int sync_file_range(int file, off64_t from, off64_t bytes, unsigned int flags) {
    (void)from;
    (void)bytes;
    (void)flags;
    return fdatasync(file);
}
