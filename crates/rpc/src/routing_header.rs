//! The routing header, and the other headers of a call that one node routes to a cell. They are sent to client ports,
//! so the table's secret proves that they come from a node. Otherwise any client could raise the revision, or claim
//! another client's name.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue};
use tailwater_model::{CellTable, Revision};

use crate::forwarded::believe_name;
use crate::headers::formatted;

/// Request header: the secret in base64, a slash, a plus, and the floor in decimal. A call with this routing header is
/// never routed again.
///
/// After a move between cells, nodes of 0.6.0 refuse a header without the plus. It is read as the floor's sign.
pub const ROUTING_HEADER: HeaderName = HeaderName::from_static("tailwater-cell");
/// Response header: a revision that is at least as high as the one in the response.
pub const REVISION: HeaderName = HeaderName::from_static("tailwater-revision");

/// Response header: the number of cells in the replica's table when it responded, plus the steps of all moves.
pub(crate) const CELLS: HeaderName = HeaderName::from_static("tailwater-cells");

/// The value of `tailwater-cells`. It is stored as a response extension, so that it isn't sent to clients.
#[derive(Clone, Copy)]
pub struct TableChanges(pub usize);

/// Creates the routing headers for one table.
pub struct RoutingHeaders(String);

impl RoutingHeaders {
    /// Encodes the table's secret once, for all calls.
    pub fn new(table: &CellTable) -> Self {
        Self(BASE64.encode(&table.message().secret))
    }

    /// Returns the header of a call with this revision floor.
    pub fn make(&self, floor: Revision) -> HeaderValue {
        formatted(format_args!("{}/+{floor}", self.0))
    }
}

/// Returns the floor from a valid routing header, and makes the call look as if it came from the client named in its
/// headers.
pub(crate) fn accept(table: &CellTable, head: &mut Parts) -> Option<i64> {
    let (shown, floor) = head.headers.get(ROUTING_HEADER)?.to_str().ok()?.split_once('/')?;
    let mut buffer = [0; 48];
    let secret = &table.message().secret;
    let shown = BASE64.decode_slice(shown, &mut buffer).ok().map(|len| &buffer[..len])?;
    // Compare in constant time.
    let difference = shown.iter().zip(secret.iter()).fold(0, |all, (one, other)| all | (one ^ other));
    if secret.is_empty() || shown.len() != secret.len() || difference != 0 {
        return None;
    }
    let floor = floor.parse().ok()?;
    believe_name(head);
    Some(floor)
}

/// Reports a revision and the value of `tailwater-cells` to the routing node.
pub fn tell(headers: &mut HeaderMap, revision: i64, cells: usize) {
    headers.insert(REVISION, formatted(format_args!("{revision}")));
    headers.insert(CELLS, formatted(format_args!("{cells}")));
}

/// Removes and returns the revision and `tailwater-cells` from a replica's response headers. A missing value is returned as 0.
pub fn take_told(headers: &mut HeaderMap) -> (i64, TableChanges) {
    let mut take = |name| headers.remove(name).and_then(|told| told.to_str().ok()?.parse::<i64>().ok()).unwrap_or(0);
    (take(REVISION), TableChanges(usize::try_from(take(CELLS)).unwrap_or(0)))
}

#[cfg(test)]
mod tests {
    use tailwater_api::cells::{Cell, Table};

    use super::*;
    use crate::forwarded::{CLIENT, name_client};
    use crate::identity::{PROXIED, certificate_name};

    fn table(secret: &'static str) -> CellTable {
        CellTable::new(Table { cells: vec![Cell::default()], secret: secret.into(), ..Table::default() })
            .expect("a home alone")
    }

    fn call(secret: &'static str, client: Option<&str>) -> Parts {
        let (mut head, ()) = http::Request::new(()).into_parts();
        head.headers.insert(ROUTING_HEADER, RoutingHeaders::new(&table(secret)).make(Revision(70)));
        head.headers.insert(PROXIED, HeaderValue::from_static("tailwater"));
        head.headers.insert(CLIENT, HeaderValue::from_static("cm9vdA"));
        name_client(&mut head.headers, client);
        head
    }

    #[test]
    fn only_the_secret_lets_a_call_set_a_floor_or_name_a_client() {
        for (secret, shown) in [("secret", "secreT"), ("secret", "secre"), ("secret", ""), ("", "")] {
            let mut head = call(shown, Some("root"));
            assert_eq!(accept(&table(secret), &mut head), None, "{shown:?}");
            assert_eq!(certificate_name(&head).as_deref(), None);
        }
        for client in [Some("zoë\n"), None] {
            let mut head = call("secret", client);
            assert_eq!(accept(&table("secret"), &mut head), Some(70));
            assert_eq!(certificate_name(&head).as_deref(), client);
        }
    }

    #[test]
    fn the_floor_has_the_plus_that_0_6_0_requires() {
        assert_eq!(call(">>>", None).headers[ROUTING_HEADER], "Pj4-/+70");
    }
}
