//! The calls that make, rotate and list tokens. The caller is an admin.

use bbq_types::{CertificatePattern, Duration, Permission};
use tonic::Status;

use super::access::Caller;
use super::check::{PAGE, PAGE_MAX};
use super::status::{self, Invalid};
use super::tokens::{TokenGrant, TokenRecord};
use super::{Services, check, proto, wire};

/// How long a rotated token lasts, unless the caller says.
const OVERLAP: Duration = Duration(3_600_000);

impl Services {
    pub(super) async fn make_token(
        &self,
        caller: &Caller,
        request: proto::CreateTokenRequest,
    ) -> Result<proto::CreateTokenResponse, Status> {
        let proto::CreateTokenRequest { name, grants, time_to_live, certificate_name } = request;
        if name.is_empty() || name.len() > 128 {
            return Err(
                Invalid::new("name", format!("it is {} bytes; it must be 1 to 128", name.len())).into()
            );
        }
        if name.starts_with("jwt:") {
            return Err(
                Invalid::new("name", "names that begin with jwt: are those of JWTs; choose another").into()
            );
        }
        if grants.is_empty() || grants.len() > 100 {
            return Err(
                Invalid::new("grants", format!("there are {}; 1 to 100 are allowed", grants.len())).into()
            );
        }
        let grants = grants.into_iter().enumerate().map(grant).collect::<Result<Vec<_>, _>>()?;
        let lasts = time_to_live.map(|lasts| check::duration("time_to_live", lasts)).transpose()?;
        let pattern = (!certificate_name.is_empty()).then(|| certificate_name.parse::<CertificatePattern>());
        let pattern =
            pattern.transpose().map_err(|error| Invalid::new("certificate_name", error.to_string()))?;
        let tokens = self.tokens.clone();
        let made = blocking(move || tokens.create(&name, &grants, lasts, pattern)).await??;
        caller.about.add(described(&made.token));
        Ok(proto::CreateTokenResponse { token: Some(wire::token(made.token)), secret: made.secret })
    }

    pub(super) async fn replace_token(
        &self,
        caller: &Caller,
        request: proto::RotateTokenRequest,
    ) -> Result<proto::RotateTokenResponse, Status> {
        let overlap = request.overlap.map_or(Ok(OVERLAP), |overlap| check::duration("overlap", overlap))?;
        let tokens = self.tokens.clone();
        let made = blocking(move || tokens.rotate(&request.id, overlap)).await??;
        caller.about.add(described(&made.token));
        Ok(proto::RotateTokenResponse { token: Some(wire::token(made.token)), secret: made.secret })
    }

    pub(super) fn tokens(
        &self,
        request: &proto::ListTokensRequest,
    ) -> Result<proto::ListTokensResponse, Status> {
        let count = check::bounded("page_size", request.page_size, PAGE, PAGE_MAX)?;
        let mut rest = self.tokens.list().into_iter().filter(|token| token.id >= request.page_token);
        let count = usize::try_from(count).unwrap_or(1);
        let tokens = rest.by_ref().take(count).map(wire::token).collect();
        let next_page_token = rest.next().map(|token| token.id).unwrap_or_default();
        Ok(proto::ListTokensResponse { tokens, next_page_token })
    }
}

/// For the audit log.
fn described(token: &TokenRecord) -> String {
    let text = |grant: &TokenGrant| {
        format!("{}:{}", grant.permission.as_str(), grant.queues).trim_end_matches(':').to_owned()
    };
    let grants: Vec<_> = token.grants.iter().map(text).collect();
    let certificate = token.certificate.clone().map(|pattern| format!(" for {}", String::from(pattern)));
    format!("new token {}{}: {}", token.id, certificate.unwrap_or_default(), grants.join(" "))
}

fn grant((place, grant): (usize, proto::Grant)) -> Result<TokenGrant, Invalid> {
    let field = |name| format!("grants[{place}].{name}");
    let permission = match proto::Permission::try_from(grant.permission) {
        Ok(proto::Permission::Publish) => Permission::Publish,
        Ok(proto::Permission::Consume) => Permission::Consume,
        Ok(proto::Permission::Manage) => Permission::Manage,
        Ok(proto::Permission::Admin) => Permission::Admin,
        Ok(proto::Permission::Unspecified) | Err(_) => {
            return Err(Invalid::new(field("permission"), "it must be PUBLISH, CONSUME, MANAGE or ADMIN"));
        }
    };
    Ok(TokenGrant { permission, queues: grant.queue_pattern })
}

/// Does what touches a file away from the tasks that serve.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Status> {
    tokio::task::spawn_blocking(work).await.map_err(|_| status::internal("the token table's task failed"))
}
