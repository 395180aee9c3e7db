//! The calls that create, rotate, list and revoke tokens.

use std::time::Duration;

use super::{Page, PageRequest, all, whole};
use crate::{Client, Error, client::call, message::wire_duration, proto};

impl Client {
    /// Makes a bearer token and returns it with its secret, which is shown this once. Not safe to repeat: it would make
    /// another.
    ///
    /// # Errors
    /// Those of any call.
    pub async fn create_token(
        &self,
        name: &str,
        grants: Vec<proto::Grant>,
        time_to_live: Option<Duration>,
    ) -> Result<(proto::Token, String), Error> {
        self.make_token("", name, grants, time_to_live).await
    }

    /// Makes a token without a secret, for clients whose certificate has this SPIFFE ID or DNS name.
    ///
    /// # Errors
    /// Those of any call.
    pub async fn create_token_for(
        &self,
        certificate_name: &str,
        name: &str,
        grants: Vec<proto::Grant>,
        time_to_live: Option<Duration>,
    ) -> Result<proto::Token, Error> {
        Ok(self.make_token(certificate_name, name, grants, time_to_live).await?.0)
    }

    /// Makes a token like this one, and gives its secret. The old one ends after `overlap`.
    ///
    /// # Errors
    /// Those of any call.
    pub async fn rotate_token(&self, id: &str, overlap: Duration) -> Result<(proto::Token, String), Error> {
        let request = proto::RotateTokenRequest { id: id.to_owned(), overlap: Some(wire_duration(overlap)) };
        let response = call!(self, admin_service, rotate_token, request).await?;
        Ok((whole(response.token)?, response.secret))
    }

    async fn make_token(
        &self,
        certificate_name: &str,
        name: &str,
        grants: Vec<proto::Grant>,
        time_to_live: Option<Duration>,
    ) -> Result<(proto::Token, String), Error> {
        let request = proto::CreateTokenRequest {
            certificate_name: certificate_name.to_owned(),
            name: name.to_owned(),
            grants,
            time_to_live: time_to_live.map(wire_duration),
        };
        let response = call!(self, admin_service, create_token, request).await?;
        Ok((whole(response.token)?, response.secret))
    }

    /// A page of tokens, without their secrets, by id.
    ///
    /// # Errors
    /// Those of any call.
    pub async fn list_tokens(&self, page: PageRequest) -> Result<Page<proto::Token>, Error> {
        let request = proto::ListTokensRequest { page_size: page.size, page_token: page.token };
        let response = call!(self, admin_service, list_tokens, request).await?;
        Ok(Page { items: response.tokens, next_page_token: response.next_page_token })
    }

    /// All tokens, without their secrets, by id.
    ///
    /// # Errors
    /// Those of any call.
    pub async fn all_tokens(&self) -> Result<Vec<proto::Token>, Error> {
        all(|page| self.list_tokens(page)).await
    }

    /// Ends a token at once. Repeated after an answer was lost, it ends with [`Error::NotFound`].
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a token, and those of any call.
    pub async fn revoke_token(&self, id: &str) -> Result<(), Error> {
        let request = proto::RevokeTokenRequest { id: id.to_owned() };
        call!(self, admin_service, revoke_token, request).await.map(drop)
    }
}
