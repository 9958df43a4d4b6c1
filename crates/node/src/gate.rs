//! Refuses clients without a certificate at a fanout or gateway whose members would refuse them.
//!
//! A port with `--trusted-ca-file` never gets such a client. Plain ports on loopback, Unix sockets and the metrics URLs
//! are exempt, as they are at the members.

use std::sync::Arc;

use axum::body::Body;
use http::{Request, Response, StatusCode};
use parking_lot::{Mutex, RwLock};
use tailwater_api::tail::policy::Needs;
use tailwater_config::Config;
use tailwater_config::allowed::Unsafe;
use tailwater_config::roles::Roles;
use tailwater_config::urls::{Listen, Place};
use tailwater_report::health::{Condition, Health, REFUSES_CLIENTS, Specifics};
use tailwater_rpc::status::Code;
use tailwater_service::probe::answer_probe;
use tailwater_tls::{Closer, OpenConnections};

use crate::responses::{TEXT, is_call, refusal, response};

/// Who can connect to a listener.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reach {
    Socket,
    Loopback,
    Network,
}

/// Decides about the connections without a certificate. It stays open on a member.
pub(crate) struct Gate {
    /// The first URL at which such connections arrive. `None` if there is none, or `--allow-unsafe` allows them.
    open_url: Option<String>,
    health: Health,
    /// Why they are refused.
    reason: RwLock<Option<Arc<str>>>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    needs: Needs,
    /// What clients will need once all members agree.
    coming: Needs,
    has_auth: bool,
    open: OpenConnections<()>,
}

impl Reach {
    pub(crate) fn of(listen: &Listen) -> Self {
        match listen.place {
            Place::Socket(_) => Self::Socket,
            Place::Port(_) if listen.is_reachable() => Self::Network,
            Place::Port(_) => Self::Loopback,
        }
    }

    /// Whether a connection needs no certificate, whatever the members require.
    pub(crate) fn exempts(self, is_secure: bool) -> bool {
        self == Self::Socket || self == Self::Loopback && !is_secure
    }
}

impl Gate {
    pub(crate) fn new(config: &Config, health: Health) -> Self {
        let checks = config.tls.client.wants_client_certificates();
        let open_url = |listen: &Listen| {
            let mut unchecked = [(false, listen.is_plain), (true, listen.is_secure && !checks)].into_iter();
            let open = unchecked.find(|&(is_secure, is_served)| is_served && !Reach::of(listen).exempts(is_secure));
            open.map(|(is_secure, _)| listen.url(is_secure))
        };
        let open_url =
            config.call_listens().find_map(open_url).filter(|_| !config.allowed.contains(&Unsafe::OpenClients));
        // A fanout serves nobody until its state tells whether auth is on.
        let state = State { has_auth: config.roles == Roles::Fanout, ..State::default() };
        Self { open_url, health, reason: RwLock::default(), state: Mutex::new(state) }
    }

    /// Sets what the members require of clients now, and what some of them require already.
    pub(crate) fn set_needs(&self, needs: Needs, coming: Needs) {
        self.change(|state| (state.needs, state.coming) = (needs, coming));
    }

    pub(crate) fn set_auth(&self, has_auth: bool) {
        self.change(|state| state.has_auth = has_auth);
    }

    /// Notes a connection without a certificate, so that it can be closed later.
    pub(crate) fn note(&self, closer: &Closer) {
        if self.open_url.is_some() {
            self.state.lock().open.add(closer, ());
        }
    }

    /// Answers the request if the gate is closed and the request concerns it. Probes fail on every port then.
    pub(crate) fn answer(&self, request: &Request<Body>, lacks_certificate: bool) -> Option<Response<Body>> {
        self.open_url.as_ref()?;
        let reason = self.reason.read().clone()?;
        let probe = || answer_probe(request.uri(), || self.health.current().probe_failures());
        match request.uri().path() {
            "/readyz" | "/health" => Some(probe()),
            _ if !lacks_certificate => None,
            "/livez" => Some(probe()),
            _ if is_call(request) => Some(refusal(Code::PermissionDenied, &reason)),
            path if path.starts_with("/v3") => {
                let error = serde_json::json!({ "code": Code::PermissionDenied as i32, "message": &*reason });
                Some(response(StatusCode::FORBIDDEN, "application/json", error.to_string()))
            }
            _ => Some(response(StatusCode::FORBIDDEN, TEXT, format!("{reason}\n"))),
        }
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        let Some(url) = &self.open_url else { return };
        let mut state = self.state.lock();
        change(&mut state);
        let remedy = state.remedy(state.needs, url);
        let coming = state.remedy(state.coming, url).filter(|_| remedy.is_none());
        let reason = remedy.as_ref().map(|remedy| format!("{REFUSES_CLIENTS}{remedy}"));
        let specifics = |(remedy, reason): (String, &String)| Specifics::default().detail(remedy).answer(reason);
        self.health.report(Condition::ClientsRefused, remedy.zip(reason.as_ref()).map(specifics));
        self.health.report(Condition::ClientsWillBeRefused, coming.map(|remedy| Specifics::default().detail(remedy)));
        let is_closed = reason.is_some();
        let was_closed = std::mem::replace(&mut *self.reason.write(), reason.map(Arc::from)).is_some();
        if is_closed && !was_closed {
            state.open.close_if(|()| true);
        }
    }
}

impl State {
    /// Returns what to do if a client without a certificate doesn't meet `needs`.
    fn remedy(&self, needs: Needs, url: &str) -> Option<String> {
        let (needed, otherwise) = match needs {
            Needs::Certificate => ("a certificate", ""),
            Needs::CertificateOrLogin if !self.has_auth => ("a certificate or a login", ", or enable auth"),
            Needs::CertificateOrLogin | Needs::Nothing => return None,
        };
        Some(Unsafe::OpenClients.refusal(format!(
            "clients of this cluster need {needed}, but {url} asks for none. Serve https with --cert-file, --key-file, \
             --trusted-ca-file and --client-cert-auth{otherwise}"
        )))
    }
}

#[cfg(test)]
mod tests {
    use tailwater_config::flags::serve_flags;
    use tokio::io::{AsyncWriteExt as _, sink};

    use super::*;

    fn gate(flags: &str) -> Gate {
        let line = format!("--roles=gateway --upstream=http://a:1 --advertise-client-urls=http://a:2 {flags}");
        let flags = serve_flags(&line.split(' ').map(str::to_owned).collect::<Vec<_>>()).expect("known flags");
        Gate::new(&Config::from_flags(&flags).expect("valid flags"), Health::default())
    }

    fn status(gate: &Gate, path: &str, lacks_certificate: bool) -> Option<u16> {
        let request = Request::get(path).body(Body::empty()).expect("a valid path");
        gate.answer(&request, lacks_certificate).map(|answer| answer.status().as_u16())
    }

    #[test]
    fn only_a_port_that_cannot_check_its_clients_closes() {
        for (flags, closes) in [
            ("--listen-client-urls=http://0.0.0.0:1", true),
            ("--listen-client-urls=http://127.0.0.1:1 --listen-client-http-urls=http://0.0.0.0:2", true),
            ("--listen-client-urls=https://127.0.0.1:1 --auto-tls", true),
            ("--listen-client-urls=https://0.0.0.0:1 --auto-tls --trusted-ca-file=a", false),
            ("--listen-client-urls=http://127.0.0.1:1,unix:///s --listen-metrics-urls=http://0.0.0.0:2", false),
            ("--listen-client-urls=http://0.0.0.0:1 --allow-unsafe=open-clients", false),
        ] {
            let gate = gate(flags);
            gate.set_needs(Needs::Certificate, Needs::Certificate);
            assert_eq!(gate.health.current().has(Condition::ClientsRefused), closes, "{flags}");
            assert_eq!(status(&gate, "/v3/kv/range", true), closes.then_some(403), "{flags}");
        }
    }

    #[tokio::test]
    async fn the_gate_warns_first_and_then_closes_while_auth_is_off() {
        let (gate, closer) = (gate("--listen-client-urls=http://0.0.0.0:1"), Closer::default());
        gate.note(&closer);
        let mut connection = closer.wrap(sink());
        gate.set_needs(Needs::Nothing, Needs::CertificateOrLogin);
        assert!(gate.health.current().has(Condition::ClientsWillBeRefused));
        gate.set_auth(true);
        gate.set_needs(Needs::CertificateOrLogin, Needs::CertificateOrLogin);
        assert!(gate.health.current().problems().is_empty() && connection.write_u8(0).await.is_ok());
        gate.set_auth(false);
        assert!(connection.write_u8(0).await.is_err());
        let paths = ["/livez", "/readyz", "/health", "/metrics", "/status"];
        assert_eq!(paths.map(|path| status(&gate, path, true)), [200, 503, 503, 403, 403].map(Some));
        assert_eq!(paths.map(|path| status(&gate, path, false)), [None, Some(503), Some(503), None, None]);
        gate.set_auth(true);
        assert_eq!(paths.map(|path| status(&gate, path, true)), [None; 5]);
    }
}
