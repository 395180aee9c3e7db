//! A response that holds something until it has been sent or dropped.
//!
//! The thing is dropped with the last frame, or with the body when the caller goes away first, or with the future when
//! there never was a response. It is held for nothing else and never looked into.

use std::pin::Pin;
use std::task::{Context, Poll};

use http::Response;
use pin_project_lite::pin_project;
use tonic::body::Body;

use crate::body;

pin_project! {
    /// The future of a call that holds `T` until its response has ended.
    pub struct Held<F, T> {
        #[pin]
        future: F,
        held: Option<T>,
    }
}

impl<F, T> Held<F, T> {
    /// Holds `held`, if there is anything, for as long as the call that `future` answers lasts.
    pub fn new(future: F, held: Option<T>) -> Self {
        Self { future, held }
    }
}

impl<F, T, E> Future for Held<F, T>
where
    F: Future<Output = Result<Response<Body>, E>>,
    T: Send + Unpin + 'static,
{
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        this.future.poll(context).map(|answer| {
            let Some(held) = this.held.take() else { return answer };
            answer.map(|response| response.map(|inner| body::holding(inner, held)))
        })
    }
}
