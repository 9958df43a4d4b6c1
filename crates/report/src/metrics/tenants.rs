//! Removes the series labelled with a prefix or user from `/metrics`.

use axum::body::Body;
use http::Response;

/// The labels that name a tenant.
const LABELS: [&str; 2] = ["prefix=\"", "user=\""];

/// Removes the per-tenant series from a response.
pub async fn hide(response: Response<Body>) -> Response<Body> {
    let (head, body) = response.into_parts();
    let text = axum::body::to_bytes(body, usize::MAX).await.unwrap_or_default();
    Response::from_parts(head, without_tenants(&String::from_utf8_lossy(&text)).into())
}

fn without_tenants(text: &str) -> String {
    let is_name = |label: &str| LABELS.iter().any(|start| label.starts_with(start));
    text.split_inclusive('\n').filter(|line| !line.split(['{', ',']).any(is_name)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_series_with_a_prefix_or_a_user_are_removed() {
        let kept = "# HELP a Of a user\na 1\nb{grpc_method=\"UserAdd\",by_user=\"\"} 2\n";
        assert_eq!(without_tenants(&format!("c{{prefix=\"/a/\"}} 1\n{kept}d{{kind=\"x\",user=\"u\"}} 2\n")), kept);
    }
}
