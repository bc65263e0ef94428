// Creates an LZ4-compressed database in the given directory. `.ci/rocksdb` tests a prebuilt library with this.
#include <stdio.h>

// From rocksdb/c.h, which need not be installed.
enum { LZ4_COMPRESSION = 4 };
void *rocksdb_options_create();
void rocksdb_options_set_create_if_missing(void *options, unsigned char value);
void rocksdb_options_set_compression(void *options, int compression);
void *rocksdb_open(const void *options, const char *path, char **error);
void rocksdb_close(void *database);

int main(int argc, char **argv) {
    if (argc != 2) return 2;
    void *options = rocksdb_options_create();
    rocksdb_options_set_create_if_missing(options, 1);
    rocksdb_options_set_compression(options, LZ4_COMPRESSION);
    char *error = nullptr;
    void *database = rocksdb_open(options, argv[1], &error);
    if (error) {
        fprintf(stderr, "%s\n", error);
        return 1;
    }
    rocksdb_close(database);
    return 0;
}
