//! What a verified JWT allows: the grants in its claims, or else those of the token for its subject.
//!
//! Invariant: a stream that a subject's token allows ends with that token, with the JWT, and when another token
//! takes the subject over.

use std::sync::Arc;
use std::time::SystemTime;

use bbq_api::rejection::Rejection;

use crate::identity::Identity;
use crate::tokens::{SubjectPattern, TokenTable};

pub(super) enum Access {
    Claims(Arc<Identity>),
    Subject {
        subject: String,
        /// That of the token which the JWT has last used, with a signal of its own.
        identity: Option<Arc<Identity>>,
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
        let (subject, identity, advice) = match self {
            Self::Claims(identity) => return Ok(Arc::clone(identity)),
            Self::Subject { subject, identity, advice } => (subject, identity, advice),
        };
        let token = table.authenticate_subject(subject, now);
        expire_unless_from(identity, token.as_deref());
        let token = token.ok_or_else(|| no_token(subject, advice))?;
        let child =
            || Arc::new(Identity { abort_signal: token.abort_signal.child(), ..Identity::clone(&token) });
        Ok(Arc::clone(identity.get_or_insert_with(child)))
    }

    /// Aborts the JWT's streams if a new call would get another token. Their clients then connect with that one.
    pub(super) fn expire_if_superseded(&mut self, table: &TokenTable, now: SystemTime) {
        if self.is_in_use()
            && let Self::Subject { subject, identity, .. } = self
        {
            expire_unless_from(identity, table.find_subject(subject, now).as_deref());
        }
    }

    pub(super) fn is_in_use(&self) -> bool {
        self.last_identity()
            .is_some_and(|identity| Arc::strong_count(identity) > 1 || identity.abort_signal.is_in_use())
    }

    /// Aborts the JWT's streams.
    pub(super) fn expire(&self) {
        if let Some(identity) = self.last_identity() {
            identity.expire();
        }
    }

    fn last_identity(&self) -> Option<&Arc<Identity>> {
        match self {
            Self::Claims(identity) => Some(identity),
            Self::Subject { identity, .. } => identity.as_ref(),
        }
    }
}

fn expire_unless_from(identity: &mut Option<Arc<Identity>>, token: Option<&Identity>) {
    let old =
        identity.take_if(|own| token.is_none_or(|token| !own.abort_signal.is_child_of(&token.abort_signal)));
    // The streams of a revoked token keep that reason.
    if let Some(old) = old.filter(|old| old.abort_signal.reason().is_none()) {
        old.expire();
    }
}

/// Strangers can choose a part of a subject, such as a branch's name, and an operator may paste the command.
fn no_token(subject: &str, advice: &str) -> Rejection {
    let is_exact = !subject.ends_with('*') && subject.parse::<SubjectPattern>().is_ok();
    Rejection::BadJwt(match shlex::try_quote(&format!("jwt:{subject}")) {
        Ok(argument) if is_exact => format!(
            "no token is for its subject; run `bbq token create NAME --for {argument} --grant GRANT`, or {advice}"
        ),
        _ => format!("no token is for its subject {subject:?}, and none can name it exactly; {advice}"),
    })
}
