//! Calls that can be ended from outside, by a notice that says why.
//!
//! Before the response has begun the reason is the answer; after that the body ends with trailers that say it. Whatever
//! serves the call is dropped at that moment, which is how it learns of it.

use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use http::Response;
use pin_project_lite::pin_project;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tonic::body::Body;

use super::cut_short::cut_short;
use super::refusal::Refusal;

/// Says that calls must end, and why. Clones are the same notice.
#[derive(Clone, Debug, Default)]
pub struct EndNotice {
    given: CancellationToken,
    why: Arc<OnceLock<Refusal>>,
}

impl PartialEq for EndNotice {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.why, &other.why)
    }
}

impl Eq for EndNotice {}

impl EndNotice {
    /// Ends all calls that have this notice. Only the first reason counts.
    pub fn give(&self, why: Refusal) {
        // The reason is there before anyone is woken to read it.
        let _ = self.why.set(why);
        self.given.cancel();
    }

    /// Cancelled once the notice is given.
    #[must_use]
    pub fn token(&self) -> CancellationToken {
        self.given.clone()
    }

    /// Whether a call has a clone of it.
    pub(super) fn is_awaited(&self) -> bool {
        Arc::strong_count(&self.why) > 1
    }

    pub(super) fn why(&self) -> &Refusal {
        self.why.get().unwrap_or(&Refusal::BadToken)
    }
}

pin_project! {
    /// A call that ends when it is told to, if there is a notice for it.
    pub struct Ending<F> {
        notice: Option<EndNotice>,
        // Boxed, because most calls have none, and this is moved with each.
        given: Option<Pin<Box<WaitForCancellationFutureOwned>>>,
        #[pin]
        inner: Option<F>,
    }
}

impl<F> Ending<F> {
    /// Ends the call that `inner` answers once `notice` is given.
    pub fn new(inner: F, notice: Option<EndNotice>) -> Self {
        let given = notice.as_ref().map(|notice| Box::pin(notice.given.clone().cancelled_owned()));
        Self { notice, given, inner: Some(inner) }
    }
}

impl<F, E> Future for Ending<F>
where
    F: Future<Output = Result<Response<Body>, E>>,
{
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let mut this = self.project();
        if let Some(inner) = this.inner.as_mut().as_pin_mut()
            && let Poll::Ready(answer) = inner.poll(context)
        {
            let notice = this.notice.take();
            return Poll::Ready(answer.map(|response| match notice {
                Some(notice) => response.map(|body| until_told(body, notice)),
                None => response,
            }));
        }
        let (Some(given), Some(notice)) = (this.given, this.notice) else {
            return Poll::Pending;
        };
        ready!(given.as_mut().poll(context));
        this.inner.set(None);
        Poll::Ready(Ok(notice.why().response()))
    }
}

fn until_told(inner: Body, notice: EndNotice) -> Body {
    let EndNotice { given, why } = notice;
    cut_short(inner, move || why.get().map(Refusal::trailers), move || given.clone().cancelled_owned())
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use http_body::Body as _;
    use http_body_util::BodyExt as _;
    use tokio::sync::oneshot;

    use super::super::testing::{Owning, endless, ok, read};
    use super::*;

    type Answer = Result<Response<Body>, Infallible>;

    #[tokio::test]
    async fn a_call_that_waits_is_answered_with_the_reason() {
        let notice = EndNotice::default();
        let call = tokio::spawn(Ending::new(std::future::pending::<Answer>(), Some(notice.clone())));
        notice.give(Refusal::NoToken);
        notice.give(Refusal::BadToken);
        let answer = call.await.unwrap().unwrap();
        assert_eq!(answer.headers()["grpc-status"], "16");
        assert!(
            read(answer).await.1.unwrap().message().contains("no bearer token"),
            "the first reason counts"
        );
    }

    #[tokio::test]
    async fn a_stream_ends_with_the_reason_and_what_serves_it_is_dropped() {
        let (notice, (alive, gone)) = (EndNotice::default(), oneshot::channel());
        let response = Response::new(Body::new(Owning { _alive: alive }));
        let answer =
            Ending::new(std::future::ready(Answer::Ok(response)), Some(notice.clone())).await.unwrap();
        let mut body = answer.into_body();
        notice.give(Refusal::NoToken);
        let trailers = body.frame().await.unwrap().unwrap().into_trailers().unwrap();
        assert_eq!(trailers["grpc-status"], "16");
        gone.await.unwrap_err();
        assert!(body.frame().await.is_none());
    }

    #[tokio::test]
    async fn an_answer_that_was_read_gets_no_second_status() {
        let notice = EndNotice::default();
        let answer = Ending::new(std::future::ready(Answer::Ok(ok())), Some(notice.clone())).await.unwrap();
        let mut body = answer.into_body();
        while !body.frame().await.unwrap().unwrap().is_trailers() {}
        notice.give(Refusal::NoToken);
        assert!(body.frame().await.is_none());
        let without = Ending::new(std::future::ready(Answer::Ok(endless())), None).await.unwrap();
        assert!(!without.body().is_end_stream());
    }
}
