//! The credentials that we use to log in to an etcd, and handling for its auth errors.

use std::path::PathBuf;
use std::{fmt, io};

use tailwater_api::{errors, etcdserverpb as pb};

use super::{CALL_TIMEOUT, CallError, Etcd};
use crate::Trouble;

/// A phrase that appears in every message reporting that auth prevents us from following an etcd.
const HAS_AUTH: &str = "has auth enabled";

/// The credentials of an etcd user.
#[derive(Clone, Debug)]
pub struct Login {
    /// The user's name.
    pub name: String,
    /// The user's password.
    pub password: Password,
}

/// Where a password comes from. Debug output omits the password.
#[derive(Clone)]
pub enum Password {
    /// The password itself.
    Text(String),
    /// A file that is reread on each login. Any byte order mark and trailing newlines are ignored.
    File(PathBuf),
}

impl Password {
    /// Returns the current password.
    ///
    /// # Errors
    /// Fails if the file can't be read, or is not text.
    pub fn read(&self) -> io::Result<String> {
        match self {
            Self::Text(text) => Ok(text.clone()),
            Self::File(path) => {
                let text = tailwater_text::decode(&std::fs::read(path)?).map_err(io::Error::other)?;
                Ok(text.trim_end_matches(['\r', '\n']).to_owned())
            }
        }
    }
}

impl fmt::Debug for Password {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Password")
    }
}

impl CallError {
    /// Whether the call had no effect because its token was missing or is no longer valid.
    pub(crate) fn wants_login(&self) -> bool {
        [errors::INVALID_AUTH_TOKEN, errors::AUTH_OLD_REVISION, errors::USER_EMPTY].iter().any(|text| self.says(text))
    }

    /// Converts the error, adding advice on how to fix it if the etcd at `url` has refused our credentials.
    pub(crate) fn explain_auth(self, url: &str) -> Trouble {
        if self.says(errors::AUTH_FAILED) {
            return Trouble::Unsuitable(format!(
                "{url} {HAS_AUTH}, and says \"{self}\"; check the user name and password, and note that spaces in a \
                 password file are part of the password"
            ));
        }
        let refusals = [errors::USER_EMPTY, errors::PERMISSION_DENIED, errors::USER_NOT_FOUND];
        if !refusals.iter().any(|text| self.says(text)) {
            return self.into();
        }
        Trouble::Unsuitable(format!(
            "{url} {HAS_AUTH}, and says \"{self}\"; log in as a user with the root role: use \
             --follow-etcd-password-file or --follow-etcd-cert-file for a mirror, or --user=root for `tailwater \
             snapshot restore`"
        ))
    }
}

/// Whether a problem message says that auth prevents us from following an etcd.
pub(crate) fn is_about_auth(problem: &str) -> bool {
    problem.contains(HAS_AUTH)
}

impl Etcd {
    /// See [`super::Connection::proves_auth_off`].
    pub(crate) async fn proves_auth_off(&self) -> bool {
        tokio::time::timeout(CALL_TIMEOUT, self.connection.proves_auth_off()).await.unwrap_or(false)
    }

    /// Whether `name` is the user whose password we log in with.
    pub(crate) fn is_own_user(&self, name: &str) -> bool {
        self.connection.user() == Some(name)
    }

    pub(crate) fn is_anonymous(&self) -> bool {
        self.connection.is_anonymous()
    }

    /// Like [`Etcd::auth_status`], but if the call is rejected, the error includes advice on how to fix it.
    pub(crate) async fn auth(&self) -> Result<pb::AuthStatusResponse, Trouble> {
        self.auth_status().await.map_err(|error| error.explain_auth(&self.url))
    }

    /// Fails for etcd 3.5, which skips permission checks while it is fenced. After a move, anyone could become root on
    /// that etcd.
    pub(crate) async fn check_version_for_auth(&self) -> Result<(), Trouble> {
        if !self.status().await?.version.starts_with("3.5.") {
            Ok(())
        } else {
            Err(Trouble::Unsuitable(format!(
                "{} runs etcd 3.5, but an etcd that {HAS_AUTH} must run 3.6 or later; upgrade it",
                self.url
            )))
        }
    }
}
