//! Hides the processor's random instruction from AWS-LC, which then takes all its entropy from the kernel.
//!
//! AWS-LC aborts the process if that instruction fails ten times in a row. On some machines it fails for hours. The only
//! switch is a variable, which AWS-LC reads before `main`.
#![expect(unsafe_code, reason = "without it, a failing RDRAND or RNDR aborts the node")]

use std::ffi::CStr;
use std::sync::atomic::{AtomicBool, Ordering};

/// The variable, and the value that clears the bit of RDRAND or RNDR.
const MASK: (&CStr, &CStr) = if cfg!(target_arch = "x86_64") {
    (c"OPENSSL_ia32cap", c"~0x4000000000000000")
} else {
    (c"OPENSSL_armcap", c"~0x20000")
};

/// Whether this process has set the variable. The operator's own value wins.
static IS_SET: AtomicBool = AtomicBool::new(false);

/// A constructor with a priority runs before those without one, such as AWS-LC's.
// SAFETY: the section holds pointers to C functions, which may ignore their arguments.
#[unsafe(link_section = ".init_array.00101")]
#[used]
static SET_MASK: extern "C" fn() = set_mask;

extern "C" fn set_mask() {
    // SAFETY: both strings end with a zero, and no other thread exists yet.
    let is_set =
        unsafe { libc::getenv(MASK.0.as_ptr()).is_null() && libc::setenv(MASK.0.as_ptr(), MASK.1.as_ptr(), 0) == 0 };
    IS_SET.store(is_set, Ordering::Relaxed);
}

/// Removes the variable again, because it would slow down OpenSSL in a command that `tailwater lock` runs. Call this
/// first in `main`.
pub(crate) fn restore_environment() {
    if IS_SET.load(Ordering::Relaxed) {
        // SAFETY: the name ends with a zero, and no other thread exists yet.
        unsafe { libc::unsetenv(MASK.0.as_ptr()) };
    }
}
