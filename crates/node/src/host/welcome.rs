//! The welcome message shown on a terminal once the server is ready: where to connect, what to try, and how to stop.

use std::fmt::Write as _;

use tailwater_config::Config;
use tailwater_config::urls::{Listen, Place};
use tailwater_report::ui;

/// The default endpoint for client commands.
const ENDPOINT_DEFAULT: &str = "127.0.0.1:2379";

/// Returns the welcome message, or `None` if stderr is not a terminal or a log format was requested.
pub(crate) fn text(config: &Config) -> Option<String> {
    config.log.is_for_a_person().then(|| render(config))
}

fn render(config: &Config) -> String {
    let clients = config.client_urls.join(", ");
    let pages = [&config.http_listens, &config.client_listens, &config.metrics_listens];
    // Browsers can't connect to Unix sockets.
    let mut ports = pages.into_iter().flatten().filter(|listen| matches!(listen.place, Place::Port(_)));
    let page = ports.next().map(|listen| format!("{}{}", reached(listen, config), ui::PAGE));
    let mut text = String::new();
    let mut row = |name: &str, value: &str| {
        if !value.is_empty() {
            writeln!(text, "  {name:<10}{value}").expect("writing to a string cannot fail");
        }
    };
    row("clients", &clients);
    row("browser", &page.unwrap_or_default());
    if config.roles.is_member() {
        row("data", &config.data_dir.display().to_string());
    }
    row("stop", "Ctrl-C");
    let mut text = format!("\ntailwater is ready\n\n{text}");
    if let Some(listen) = config.client_listens.first() {
        let options = options(listen, config);
        write!(
            text,
            "\nTry this in another terminal:\n\n  tailwater put{options} greeting hello\n  tailwater get{options} greeting\n"
        )
        .expect("writing to a string cannot fail");
    }
    text + "\n"
}

/// Returns a URL that reaches the listener from this machine. A wildcard address is replaced, since it is not a valid
/// destination.
fn reached(listen: &Listen, config: &Config) -> String {
    match listen.place {
        Place::Port(address) if address.ip().is_unspecified() => {
            let scheme = if listen.is_secure { "https" } else { "http" };
            match config.client_urls.first() {
                // The certificate is issued for the advertised address.
                Some(url) if listen.is_secure => url.clone(),
                _ => format!("{scheme}://localhost:{}", address.port()),
            }
        }
        _ => listen.url(listen.is_secure),
    }
}

/// Returns the options that a client command needs to reach this server.
fn options(listen: &Listen, config: &Config) -> String {
    let url = reached(listen, config);
    match listen.is_secure {
        true => format!(" --endpoints={url} --cacert=CA.crt"),
        false if [ENDPOINT_DEFAULT, "localhost:2379"].iter().any(|usual| url == format!("http://{usual}")) => {
            String::new()
        }
        false => format!(" --endpoints={url}"),
    }
}
