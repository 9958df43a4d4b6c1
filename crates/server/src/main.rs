//! The `tailwater` binary. All logic is in the library, except what must run before `main`.

use std::process::ExitCode;

#[cfg(all(target_os = "linux", any(target_arch = "x86_64", target_arch = "aarch64")))]
mod random_instruction;

fn main() -> ExitCode {
    #[cfg(all(target_os = "linux", any(target_arch = "x86_64", target_arch = "aarch64")))]
    random_instruction::restore_environment();
    tailwater_server::run()
}
