//! The `tailwater` binary. All logic is in the library.

use std::process::ExitCode;

fn main() -> ExitCode {
    tailwater_server::run()
}
