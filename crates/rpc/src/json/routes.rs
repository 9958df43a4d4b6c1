//! Maps HTTP paths to gRPC methods.

use std::collections::HashMap;
use std::sync::LazyLock;

use crate::methods::Method;

static BY_PATH: LazyLock<HashMap<&str, Method>> = LazyLock::new(|| {
    Method::ALL.iter().flat_map(|&method| method.json_paths().iter().map(move |&path| (path, method))).collect()
});

/// Returns the method for a path. `/v3beta/` is the old name of `/v3/`.
pub(crate) fn find(path: &str) -> Option<Method> {
    let path = path.strip_prefix("/v3/").or_else(|| path.strip_prefix("/v3beta/"))?;
    BY_PATH.get(path).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_leads_to_its_method_under_both_prefixes() {
        assert_eq!(find("/v3/kv/put"), Some(Method::Put));
        assert_eq!(find("/v3beta/kv/put"), Some(Method::Put));
        assert_eq!(find("/v3/kv/lease/revoke"), Some(Method::LeaseRevoke));
        assert_eq!(find("/v3/kv/nope"), None);
    }
}
