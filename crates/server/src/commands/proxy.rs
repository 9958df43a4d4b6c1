//! etcd's two proxies, available when this program runs as `etcd`: `etcd grpc-proxy start` and `etcd gateway start`.

mod grpc;
mod tcp;

use std::process::ExitCode;

use clap::{Args, Parser, Subcommand};

use crate::commands::print::refuse;

#[derive(Debug, Parser)]
#[command(name = "etcd", bin_name = "etcd")]
enum Proxy {
    /// A mirror of an etcd, with the flags of etcd's gRPC proxy.
    #[command(subcommand)]
    GrpcProxy(Start<grpc::Flags>),
    /// Forwards TCP connections to the endpoints in turn.
    #[command(subcommand)]
    Gateway(Start<tcp::Flags>),
}

#[derive(Debug, Subcommand)]
enum Start<F: Args> {
    /// Start the proxy.
    #[command(args_override_self = true)]
    Start(Box<F>),
}

/// The flags common to both proxies.
#[derive(Clone, Debug, Args)]
struct Common {
    /// Address to listen on
    #[arg(long, default_value = "127.0.0.1:23790")]
    listen_addr: String,
    /// Client endpoints of the cluster, separated by commas
    #[arg(long, default_value = "127.0.0.1:2379")]
    endpoints: Vec<String>,
    /// Domain whose SRV records name the endpoints
    #[arg(long, default_value = "")]
    discovery_srv: String,
    /// Suffix of the SRV service name
    #[arg(long, default_value = "")]
    discovery_srv_name: String,
    /// Accept SRV records without TLS
    #[arg(long, num_args = 0..=1, require_equals = true, default_value = "false", default_missing_value = "true", action = clap::ArgAction::Set, value_parser = switch)]
    insecure_discovery: bool,
}

/// The result of handling a proxy's command line.
pub(crate) enum Started {
    /// Run `tailwater serve` with these flags.
    Serve(Vec<String>),
    /// The proxy has finished running, or failed to start.
    Exit(ExitCode),
}

/// Returns `None` unless the arguments name a proxy. The TCP gateway runs within this call.
pub(crate) fn start(arguments: &[String]) -> Option<Started> {
    if !matches!(arguments.first()?.as_str(), "gateway" | "grpc-proxy") {
        return None;
    }
    let started = match Proxy::try_parse_from(with_start_first(arguments)) {
        Ok(Proxy::GrpcProxy(Start::Start(flags))) => flags.translate().map(Started::Serve),
        Ok(Proxy::Gateway(Start::Start(flags))) => tcp::run(&flags).map(|()| Started::Exit(ExitCode::SUCCESS)),
        Err(error) => {
            // Ignore write errors, since there is nowhere to report them.
            error.print().ok();
            Ok(Started::Exit(if error.use_stderr() { ExitCode::FAILURE } else { ExitCode::SUCCESS }))
        }
    };
    Some(started.unwrap_or_else(|reason| Started::Exit(refuse(&reason))))
}

/// Returns the whole command line, with `start` moved before the flags. etcd accepts flags both before and after
/// `start`.
fn with_start_first(arguments: &[String]) -> Vec<&str> {
    let mut line: Vec<_> = std::iter::once("etcd").chain(arguments.iter().map(String::as_str)).collect();
    let may_be_a_value = |at: &usize| line[at - 1].starts_with('-') && !line[at - 1].contains('=');
    let start = (2..line.len()).filter(|&at| line[at] == "start").min_by_key(may_be_a_value);
    if let Some(start) = start.filter(|_| line[2].starts_with('-')) {
        line[2..=start].rotate_right(1);
    }
    line
}

impl Common {
    /// Returns the endpoints from SRV records, falling back to the flag.
    fn endpoints(&self) -> Result<Vec<String>, String> {
        let found = tailwater_ctl::discover(&self.discovery_srv, &self.discovery_srv_name, self.insecure_discovery)?;
        Ok(if found.is_empty() {
            self.endpoints.iter().flat_map(|text| tailwater_text::list::items(text)).map(str::to_owned).collect()
        } else {
            found
        })
    }

    /// Returns `--listen-addr` with the host filled in. In Go, an empty host means all interfaces.
    fn listen_address(&self) -> String {
        if self.listen_addr.starts_with(':') {
            format!("0.0.0.0{}", self.listen_addr)
        } else {
            self.listen_addr.clone()
        }
    }
}

fn switch(text: &str) -> Result<bool, &'static str> {
    tailwater_config::etcd_name::boolean(text).ok_or("give true or false")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_may_stand_on_either_side_of_start() {
        let serve_flags = |line: &str| match start(&line.split(' ').map(str::to_owned).collect::<Vec<_>>()) {
            Some(Started::Serve(flags)) => flags,
            _ => panic!("refused: {line}"),
        };
        let expected = serve_flags("grpc-proxy start --data-dir start --endpoints=a:1,b:2 --debug");
        assert!(expected.contains(&"--follow-etcd=http://a:1,http://b:2".to_owned()), "{expected:?}");
        for line in [
            "grpc-proxy --data-dir start --debug --endpoints=a:1,b:2 start",
            "grpc-proxy --endpoints a:1 start --endpoints b:2 --data-dir start --debug",
            "grpc-proxy --debug start --endpoints=a:1,b:2 --data-dir start",
        ] {
            assert_eq!(serve_flags(line), expected, "{line}");
        }
    }
}
