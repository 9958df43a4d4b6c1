//! Answers the requests that the rules refuse.

use axum::body::Body;
use http::{Method, Request, Response, StatusCode};

use super::{AccessControl, OverTls};
use crate::plain::{behind_body, plain};
use crate::status::{Code, Fault};
use crate::{call, clean_path};

impl AccessControl {
    /// Applies the rules that all non-gRPC requests on a client port must follow: allowed hosts, CORS headers
    /// and canonical paths. `serve` handles the requests that pass.
    pub async fn guard<F: Future<Output = Response<Body>>>(
        &self,
        request: Request<Body>,
        serve: impl FnOnce(Request<Body>) -> F,
    ) -> Response<Body> {
        // With TLS, the certificate proves the server's name, so DNS rebinding isn't possible.
        if request.extensions().get::<OverTls>().is_none()
            && let Some(refused) = self.refuse_host(request.headers(), request.uri())
        {
            return behind_body(request, refused).await;
        }
        let asked = request.headers().clone();
        let mut response = if request.method() == Method::OPTIONS {
            Response::new(Body::empty())
        } else if let Some(elsewhere) = clean_path::redirect(request.method(), request.uri()) {
            behind_body(request, elsewhere).await
        } else {
            serve(request).await
        };
        self.mark(&asked, response.headers_mut());
        response
    }
}

/// Answers a request that fails [`AccessControl::admits_page`].
pub async fn refuse_page(request: Request<Body>) -> Response<Body> {
    let text = "tailwater: this request may come from another site's page; open the page over HTTPS or by the node's \
                IP address, or add the page's origin to --cors";
    if call::is_grpc(request.headers()) && request.version() == http::Version::HTTP_2 {
        return call::refusal(&Fault::Other(Code::PermissionDenied, text.to_owned()));
    }
    behind_body(request, plain(StatusCode::FORBIDDEN, format!("{text}\n"))).await
}
