//! The global flags: endpoints, credentials and output format.

use std::io::Write as _;
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;
use std::time::Duration;

use tailwater_client::{Builder, Client, Error, TlsFiles};
use tailwater_tls::{ClientTls, Protocol, Target, TlsConfig, with_scheme};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::command::Call;
use crate::discovered;
use crate::failure::{self, Failure};
use crate::flags::{Flag, Flags};
use crate::output::{Answer, Format, Printer};
use crate::terminal;

/// Environment variables with this prefix set flags.
const PREFIX: &str = "ETCDCTL_";
/// Variables that `watch` reads directly. They don't correspond to flags.
const WATCH_VARIABLES: [&str; 2] = ["ETCDCTL_WATCH_KEY", "ETCDCTL_WATCH_RANGE_END"];
/// The minimum keepalive interval. Servers disconnect clients that ping too often. The flag's default is lower and is
/// raised to this minimum, as in etcd's Go client.
const KEEPALIVE_TIME_MIN: Duration = Duration::from_secs(10);
/// The default maximum request size.
const REQUEST_BYTES_MAX: usize = 2 << 20;
/// An effectively unlimited retry period. A call that hasn't reached a server is retried until the command times out.
const FOREVER: Duration = Duration::from_secs(1 << 32);
/// The maximum delay between attempts to reach a server.
const BACKOFF_MAX: Duration = Duration::from_millis(500);

pub(crate) const FLAGS: &[Flag] = &[
    Flag::list("endpoints", "[127.0.0.1:2379]", "gRPC endpoints"),
    Flag::switch("debug", "enable client-side debug logging"),
    Flag::text("write-out", "simple", "set the output format (fields, json, protobuf, simple, table)").short('w'),
    Flag::switch("hex", "print byte strings as hex encoded strings"),
    Flag::duration("dial-timeout", "2s", "dial timeout for client connections"),
    Flag::duration("command-timeout", "5s", "timeout for short running command (excluding dial timeout)"),
    Flag::duration("keepalive-time", "2s", "keepalive time for client connections"),
    Flag::duration("keepalive-timeout", "6s", "keepalive timeout for client connections"),
    Flag::int(
        "max-request-bytes",
        "0",
        "client-side request send limit in bytes (if 0, it defaults to 2.0 MiB (2 * 1024 * 1024).)",
    ),
    Flag::int(
        "max-recv-bytes",
        "0",
        "client-side response receive limit in bytes (if 0, it defaults to \"math.MaxInt32\")",
    ),
    Flag::switched_on("insecure-transport", "disable transport security for client connections"),
    Flag::switched_on("insecure-discovery", "accept insecure SRV records describing cluster endpoints"),
    Flag::switch(
        "insecure-skip-tls-verify",
        "skip server certificate verification (CAUTION: this option should be enabled only for testing purposes)",
    ),
    Flag::text("cert", "", "identify secure client using this TLS certificate file"),
    Flag::text("key", "", "identify secure client using this TLS key file"),
    Flag::text("cacert", "", "verify certificates of TLS-enabled secure servers using this CA bundle"),
    Flag::text("user", "", "username[:password] for authentication (prompt if password is not supplied)"),
    Flag::text(
        "password",
        "",
        "password for authentication (if this option is used, --user option shouldn't include password)",
    ),
    Flag::text("discovery-srv", "", "domain name to query for SRV records describing cluster endpoints").short('d'),
    Flag::text("discovery-srv-name", "", "service name to query when using DNS discovery"),
];

/// Everything that a command needs to call servers and print their responses.
#[derive(Clone)]
pub(crate) struct Settings {
    pub(crate) endpoints: Vec<String>,
    pub(crate) printer: Printer,
    pub(crate) command_timeout: Duration,
    pub(crate) dial_timeout: Duration,
    keepalive: (Duration, Duration),
    request_bytes_max: usize,
    /// The TLS files. If `None`, TLS is used only for endpoints whose URL scheme requires it.
    tls: Option<TlsFiles>,
    is_any_certificate_accepted: bool,
    pub(crate) user: Option<(String, String)>,
}

impl Settings {
    /// Reads the flags and environment variables. Prompts for the password if it is missing.
    ///
    /// # Errors
    /// Fails if the settings conflict, or refer to something that doesn't exist.
    pub(crate) fn read(call: &mut Call) -> Result<Self, Failure> {
        apply_environment(call)?;
        Self::of(&call.flags)
    }

    /// Like [`Settings::read`], but ignores the environment.
    pub(crate) fn of(flags: &Flags) -> Result<Self, Failure> {
        let mut endpoints = discovered::endpoints(flags)?;
        if endpoints.is_empty() {
            endpoints = flags.list("endpoints").iter().map(|endpoint| endpoint.trim().to_owned()).collect();
        }
        let file = |name: &str| match flags.text(name) {
            path if path.is_empty() && flags.is_given(name) => {
                Err(Failure::arguments(format!("empty string is passed to --{name} option")))
            }
            path => Ok(Some(path).filter(|path| !path.is_empty()).map(PathBuf::from)),
        };
        let files = TlsFiles { cert_file: file("cert")?, key_file: file("key")?, ca_file: file("cacert")? };
        let user = user(&flags.text("user"), &flags.text("password"), "Password: ")?;
        let unsupported = || Failure::new(failure::BAD_FEATURE, "unsupported output format");
        let format = Format::of(&flags.text("write-out")).ok_or_else(unsupported)?;
        let request_bytes_max = usize::try_from(flags.int("max-request-bytes")).unwrap_or_default();
        Ok(Self {
            endpoints,
            printer: Printer { format, is_hex: flags.bool("hex"), is_value_only: false },
            command_timeout: flags.duration("command-timeout"),
            dial_timeout: flags.duration("dial-timeout"),
            keepalive: (flags.duration("keepalive-time").max(KEEPALIVE_TIME_MIN), flags.duration("keepalive-timeout")),
            request_bytes_max: if request_bytes_max == 0 { REQUEST_BYTES_MAX } else { request_bytes_max },
            tls: asks_for_tls(flags).then_some(files),
            is_any_certificate_accepted: flags.bool("insecure-skip-tls-verify"),
            user,
        })
    }

    pub(crate) fn without_user(&self) -> Self {
        Self { user: None, ..self.clone() }
    }

    /// Creates a client for all endpoints.
    ///
    /// # Errors
    /// See [`Settings::client_of`].
    pub(crate) async fn client(&self) -> Result<Client, Failure> {
        self.client_of(&self.endpoints).await
    }

    /// Like [`Settings::client`], but its member lists don't show a fanout's URL for members that serve no clients.
    pub(crate) async fn client_for_members(&self) -> Result<Client, Failure> {
        let wanted = "true".parse().expect("it is printable");
        self.connect(self.builder(&self.endpoints).metadata(tailwater_api::grpc::OWN_URLS, wanted)).await
    }

    /// Creates a client for the given endpoints, and logs in if a user is set.
    ///
    /// # Errors
    /// Fails if the TLS files can't be used, an endpoint is not a valid URL, or the login fails.
    pub(crate) async fn client_of(&self, endpoints: &[String]) -> Result<Client, Failure> {
        self.connect(self.builder(endpoints)).await
    }

    /// Builds a client, and logs in if a user is set.
    pub(crate) async fn connect(&self, builder: Builder) -> Result<Client, Failure> {
        let client = builder.build().map_err(|error| Failure::arguments(failure::reason(&error)))?;
        if self.user.is_some() {
            let log_in = within(self.dial_timeout, client.log_in()).await;
            log_in.map_err(|failure| failure.with_code(failure::BAD_CONNECTION))?;
        }
        Ok(client)
    }

    /// An endpoint without a scheme uses TLS if a TLS flag is given.
    pub(crate) fn url(&self, endpoint: &str) -> String {
        with_scheme(endpoint, self.tls.is_some())
    }

    pub(crate) fn tls_config(&self) -> TlsConfig {
        TlsConfig {
            is_self_signed: self.is_any_certificate_accepted,
            ..TlsConfig::from(self.tls.clone().unwrap_or_default())
        }
    }

    /// Configures a client whose calls have no timeout.
    pub(crate) fn builder(&self, endpoints: &[String]) -> Builder {
        let urls: Vec<_> = endpoints.iter().map(|endpoint| self.url(endpoint)).collect();
        // Set up TLS only if needed, because loading the system's CAs is slow.
        let wants_tls = |url: &String| Target::of(url).is_some_and(|target| target.is_secure());
        let is_secure = self.tls.is_some() || urls.iter().any(wants_tls);
        let (interval, timeout) = self.keepalive;
        let mut builder = Client::builder(urls)
            .request_timeout(FOREVER)
            .connect_timeout(self.dial_timeout)
            .keepalive(interval, timeout)
            .backoff_max(BACKOFF_MAX)
            .unseen_retry(FOREVER)
            .request_bytes_max(self.request_bytes_max);
        if is_secure {
            builder = builder.tls(self.tls.clone().unwrap_or_default());
        }
        if self.is_any_certificate_accepted {
            builder = builder.accept_any_certificate();
        }
        if let Some((name, password)) = &self.user {
            builder = builder.user(name, password);
        }
        builder
    }

    /// Returns the settings for the destination cluster of `make-mirror`. If the source's settings ask for TLS, a
    /// destination without a scheme uses it too.
    ///
    /// # Errors
    /// See [`Settings::read`].
    pub(crate) fn destination(&self, call: &Call, endpoint: String) -> Result<Self, Failure> {
        let flags = &call.flags;
        let file = |name: &str| Some(flags.text(name)).filter(|path| !path.is_empty()).map(PathBuf::from);
        let files = TlsFiles { cert_file: file("dest-cert"), key_file: file("dest-key"), ca_file: file("dest-cacert") };
        let is_secure = files.cert_file.is_some() || files.key_file.is_some() || files.ca_file.is_some();
        Ok(Self {
            endpoints: vec![endpoint],
            tls: (is_secure || self.tls.is_some() || !flags.bool("dest-insecure-transport")).then_some(files),
            is_any_certificate_accepted: false,
            user: user(&flags.text("dest-user"), &flags.text("dest-password"), "Destination Password: ")?,
            ..self.clone()
        })
    }

    /// Fetches a page from an endpoint over HTTP/1.
    pub(crate) async fn fetch(&self, endpoint: &str, path: &str) -> std::io::Result<String> {
        let url = self.url(endpoint);
        let target =
            Target::of(&url).ok_or_else(|| std::io::Error::other(format!("{url:?} is not a valid server URL")))?;
        let mut stream = target.dial(Some(&ClientTls::new(self.tls_config())), Protocol::Http1).await?;
        // With HTTP/1.0 the server closes the connection, which marks the end of the response.
        let request = format!("GET {path} HTTP/1.0\r\nHost: {}\r\n\r\n", target.authority());
        stream.write_all(request.as_bytes()).await?;
        let mut answer = Vec::new();
        stream.read_to_end(&mut answer).await?;
        Ok(String::from_utf8_lossy(&answer).into_owned())
    }

    /// Waits for a response, up to the command timeout.
    ///
    /// # Errors
    /// Fails if a server rejects the request, or the timeout expires.
    pub(crate) async fn timed<A>(&self, answer: impl Future<Output = Result<A, Error>>) -> Result<A, Failure> {
        within(self.command_timeout, answer).await
    }

    pub(crate) fn print(&self, answer: &Answer) -> Result<(), Failure> {
        self.printer.print(answer)
    }
}

async fn within<A>(time: Duration, answer: impl Future<Output = Result<A, Error>>) -> Result<A, Failure> {
    match tokio::time::timeout(time, answer).await {
        Ok(answer) => Ok(answer?),
        Err(_) => Err(Failure::new(failure::ERROR, failure::DEADLINE)),
    }
}

/// Whether these flags name a TLS file or ask for TLS otherwise. Plain text then needs an endpoint with `http://`.
pub(crate) fn asks_for_tls(flags: &Flags) -> bool {
    ["cacert", "cert", "key"].iter().any(|name| !flags.text(name).is_empty())
        || flags.bool("insecure-skip-tls-verify")
        || !flags.bool("insecure-transport")
}

/// Returns the name of the environment variable that sets a flag.
pub(crate) fn variable(flag: &Flag) -> String {
    format!("{PREFIX}{}", flag.name.to_uppercase().replace('-', "_"))
}

/// Whether the flags that were `given` take the place of this flag's variable.
pub(crate) fn is_overridden(flag: &Flag, given: &Flags) -> bool {
    given.is_given(flag.name)
        || match flag.name {
            "discovery-srv" => given.is_given("endpoints"),
            "password" => given.text("user").contains(':'),
            "insecure-skip-tls-verify" => given.is_given("cacert"),
            _ => false,
        }
}

/// Sets flags that aren't on the command line from their environment variables. Only under the name `etcdctl` is it
/// an error to give both.
fn apply_environment(call: &mut Call) -> Result<(), Failure> {
    let flags: Vec<&'static Flag> = call.path.inherited_flags().collect();
    let given = call.flags.clone();
    for (name, value) in std::env::vars_os() {
        let name = name.to_string_lossy();
        if !name.starts_with(PREFIX) || WATCH_VARIABLES.contains(&name.as_ref()) {
            continue;
        }
        match flags.iter().find(|flag| variable(flag) == name) {
            Some(flag) if call.path.program != "etcdctl" && is_overridden(flag, &given) => {}
            Some(flag) if call.flags.is_given(flag.name) => {
                tracing::error!(
                    environment_variable = %name,
                    "conflicting environment variable is shadowed by corresponding command-line flag (either unset \
                     environment variable or disable flag))"
                );
                return Err(Failure::silent(failure::ERROR));
            }
            Some(_) if value.is_empty() => {}
            Some(flag) => call.flags.set(flag, value.as_bytes()),
            // Don't log the value: it may be a password under a misspelled name.
            None => tracing::warn!(environment_variable = %name, "unrecognized environment variable"),
        }
    }
    Ok(())
}

/// Returns the username and password. The password may be included in `user`, in the form `name:password`.
fn user(user: &str, password: &str, prompt: &str) -> Result<Option<(String, String)>, Failure> {
    if user.is_empty() {
        return Ok(None);
    }
    if !password.is_empty() {
        return Ok(Some((user.to_owned(), password.to_owned())));
    }
    if let Some((name, password)) = user.split_once(':') {
        return Ok(Some((name.to_owned(), password.to_owned())));
    }
    Ok(Some((user.to_owned(), terminal::ask_password(prompt)?)))
}

/// Writes to standard output.
pub(crate) fn write(text: impl AsRef<[u8]>) -> Result<(), Failure> {
    let mut out = std::io::stdout().lock();
    out.write_all(text.as_ref())?;
    Ok(out.flush()?)
}
