//! What a verified JWT allows: the grants in its claims, or else those of the token for its subject.
//!
//! Invariant: a stream that a subject's token allows ends with that token, and also with the JWT.

use std::sync::Arc;
use std::time::SystemTime;

use bbq_api::rejection::Rejection;

use crate::identity::Identity;
use crate::tokens::TokenTable;

pub(super) enum Access {
    Claims(Arc<Identity>),
    Subject {
        subject: String,
        /// One for each token that the JWT has used. There are several if a more specific token was added.
        identities: Vec<Arc<Identity>>,
        /// How to give the JWT grants of its own.
        advice: String,
    },
}

impl Access {
    /// The identity for a new call.
    pub(super) fn identity(
        &mut self,
        table: &TokenTable,
        now: SystemTime,
    ) -> Result<Arc<Identity>, Rejection> {
        let (subject, identities, advice) = match self {
            Self::Claims(identity) => return Ok(Arc::clone(identity)),
            Self::Subject { subject, identities, advice } => (subject, identities, advice),
        };
        let Some(token) = table.authenticate_subject(subject, now) else {
            let argument = format!("jwt:{subject}");
            return Err(Rejection::BadJwt(format!(
                "no token is for its subject; run `bbq token create NAME --for {argument:?} --grant GRANT`, or {advice}"
            )));
        };
        if let Some(known) =
            identities.iter().find(|known| known.abort_signal.is_child_of(&token.abort_signal))
        {
            return Ok(Arc::clone(known));
        }
        identities.retain(|known| known.abort_signal.reason().is_none());
        let identity =
            Arc::new(Identity { abort_signal: token.abort_signal.child(), ..Identity::clone(&token) });
        identities.push(Arc::clone(&identity));
        Ok(identity)
    }

    pub(super) fn is_in_use(&self) -> bool {
        self.identities()
            .iter()
            .any(|identity| Arc::strong_count(identity) > 1 || identity.abort_signal.is_in_use())
    }

    /// Aborts the JWT's streams.
    pub(super) fn expire(&self) {
        for identity in self.identities() {
            identity.expire();
        }
    }

    fn identities(&self) -> &[Arc<Identity>] {
        match self {
            Self::Claims(identity) => std::slice::from_ref(identity),
            Self::Subject { identities, .. } => identities,
        }
    }
}
