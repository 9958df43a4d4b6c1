//! `Tenants.Export` and `Tenants.Restore`, through which the commands save and restore some of the keys.

use tailwater_api::tenants::{ExportRequest, ExportResponse, RestoreRequest, RestoreResponse, leader_request::Request};
use tailwater_api::write::Caller;
use tailwater_model::KeyRange;
use tailwater_rpc::status::{Code, Fault};
use tailwater_state::{Auth, Right};

use crate::auth::Credentials;
use crate::server::ApiServer;

impl ApiServer {
    pub(crate) async fn export(&self, request: ExportRequest) -> Result<ExportResponse, Fault> {
        self.ask_about_tenants(Request::Export(request)).await?.export.ok_or_else(old_leader)
    }

    pub(crate) async fn restore(&self, by: &Credentials, request: RestoreRequest) -> Result<RestoreResponse, Fault> {
        self.settle(false).await?;
        let only_asks = request.is_check && request.foreign_revision == 0 && request.settings.is_none();
        let may = |rules: &Auth, caller: &Caller| {
            if !only_asks {
                return rules.check_root(caller);
            }
            let mut ranges = request.spans.iter().map(|span| KeyRange::from(span).to_etcd());
            ranges.try_for_each(|(key, range_end)| rules.check_range(caller, Right::Read, &key, &range_end))
        };
        let (caller, view) = self.authorize_settled(by, may).await?;
        let mut response = self.ask_about_tenants(Request::Restore(request)).await?.restore.ok_or_else(old_leader)?;
        if view.rules.check_root(&caller).is_err() {
            "only root's restore may pass a quota".clone_into(&mut response.obstacle);
        }
        response.put_bytes_max = self.put_bytes_max() as u64;
        // The restore's next calls come here, and must find its jump and its users.
        self.settle(false).await?;
        Ok(response)
    }
}

fn old_leader() -> Fault {
    Fault::Other(Code::Unimplemented, "tailwater: the leader runs a release that lacks this method".to_owned())
}
