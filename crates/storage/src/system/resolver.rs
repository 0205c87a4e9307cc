//! Host and user name lookups in a statically linked binary.

/// Restricts lookups to files and DNS, which are built into glibc. Any other source in
/// `nsswitch.conf` is a shared library of the host, and loading it crashes a static binary. The HDFS
/// client looks up the user name. Call this before starting threads.
pub fn use_builtin_resolver() {
    #[cfg(target_env = "gnu")]
    {
        use std::ffi::{c_char, c_int};
        unsafe extern "C" {
            fn __nss_configure_lookup(database: *const c_char, sources: *const c_char) -> c_int;
        }
        for (database, sources) in [(c"hosts", c"files dns"), (c"passwd", c"files")] {
            // SAFETY: the declaration matches <nss.h>, and both strings are static and terminated.
            unsafe { __nss_configure_lookup(database.as_ptr(), sources.as_ptr()) };
        }
    }
}
