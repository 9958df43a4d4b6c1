//! `tailwater bench`: generates load on a running server. Without the `bench` feature, the command only explains how to
//! get a build that includes it.

use std::process::ExitCode;

#[cfg(feature = "bench")]
pub(crate) use tailwater_bench::LoadArguments as BenchFlags;

/// Accepts any arguments and ignores them.
#[cfg(not(feature = "bench"))]
#[derive(Clone, Debug, clap::Args)]
#[command(disable_help_flag = true)]
pub(crate) struct BenchFlags {
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, hide = true)]
    arguments: Vec<String>,
}

#[cfg(feature = "bench")]
async fn load(mut flags: BenchFlags) -> anyhow::Result<()> {
    use super::connection::{default_endpoint, variable};

    if !flags.has_endpoints() {
        flags.add_endpoint(default_endpoint(variable)?);
    }
    anyhow::ensure!(
        !(flags.defaults_to_plain_text() && tailwater_ctl::variables_ask_for_tls()),
        "the ETCDCTL_* variables ask for TLS, but bench doesn't take them; give --cacert, --cert and --key, or write \
         http:// in --endpoints"
    );
    tailwater_bench::run_load(flags).await
}

#[cfg(not(feature = "bench"))]
async fn load(_: BenchFlags) -> anyhow::Result<()> {
    anyhow::bail!("this binary was built without the `bench` feature; `make build` includes it")
}

pub(crate) fn run(flags: BenchFlags) -> ExitCode {
    tailwater_node::host::open_files::raise_limit();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let outcome = runtime.map_err(anyhow::Error::from).and_then(|runtime| runtime.block_on(load(flags)));
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => crate::commands::print::refuse(&format!("{error:#}")),
    }
}
