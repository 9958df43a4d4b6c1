/* Linked into the training build of pgo.py. The server ends with _exit, which skips the handler that writes its counts. */
int __llvm_profile_write_file(void);
_Noreturn void __real__exit(int status);

_Noreturn void __wrap__exit(int status) {
    __llvm_profile_write_file();
    __real__exit(status);
}
