//! Libraries that are loaded into a server before its own code (`LD_PRELOAD`).

use std::path::Path;

use anyhow::Context;
use tailwater_testkit::command;

/// Compiles `source`, a C file of this crate, into `library`. That needs a C compiler, as the server's own build does.
///
/// # Errors
/// When there is no compiler, or compilation fails.
pub(crate) fn compile(source: &str, library: &Path) -> anyhow::Result<()> {
    let built = command("cc")
        .args(["-O2", "-shared", "-fPIC", "-o"])
        .arg(library)
        .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("system/support").join(source))
        .args(["-ldl", "-lpthread"])
        .status()
        .context("a C compiler builds what is loaded into the server")?;
    anyhow::ensure!(built.success(), "{source} does not compile");
    Ok(())
}
