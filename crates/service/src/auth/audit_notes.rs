//! What the checks of a call leave for the audit log.

use std::sync::Arc;

use parking_lot::Mutex;

/// Details for the audit log, collected while a call runs. Only a node with an audit log collects them.
#[derive(Debug, Default)]
pub(crate) struct AuditNotes {
    /// The name in the client certificate of a JSON call. It is not used for authentication.
    pub(crate) certificate: Option<Arc<str>>,
    /// The last user that was identified, and whether the last permission check passed.
    checked: Mutex<(String, bool)>,
}

impl AuditNotes {
    pub(crate) fn new(certificate: Option<Arc<str>>) -> Self {
        Self { certificate, checked: Mutex::default() }
    }

    /// Records a permission check and its user. This is done as the call runs, because the user may only be identified
    /// partway through, and the call may invalidate its own credentials.
    #[cold]
    pub(crate) fn note_check(&self, user: &str, has_passed: bool) {
        self.note_user(user);
        self.checked.lock().1 = has_passed;
    }

    pub(crate) fn note_user(&self, user: &str) {
        if !user.is_empty() {
            user.clone_into(&mut self.checked.lock().0);
        }
    }

    pub(crate) fn user(&self) -> Option<String> {
        Some(self.checked.lock().0.clone()).filter(|user| !user.is_empty())
    }

    pub(crate) fn is_authorized(&self) -> bool {
        self.checked.lock().1
    }
}
