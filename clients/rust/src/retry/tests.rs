use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::*;
use crate::{Client, Profile};

#[test]
fn delays_stay_within_a_bound_that_doubles_up_to_its_end() {
    let error = Error::unavailable("gone");
    let bounds = [100, 200, 400, 800, 1600, 2000, 2000];
    let mut widest = [Duration::ZERO; 7];
    for _ in 0..200 {
        let mut backoff = Backoff::new();
        for (bound, widest) in bounds.iter().zip(&mut widest) {
            let delay = backoff.delay(&error);
            assert!(delay <= Duration::from_millis(*bound));
            *widest = (*widest).max(delay);
        }
        backoff.reset();
        assert!(backoff.delay(&error) <= Duration::from_millis(100));
    }
    // Full jitter uses the whole of each bound: none of 200 above half of it would be one in 2^200.
    for (bound, widest) in bounds.iter().zip(widest) {
        assert!(widest > Duration::from_millis(bound / 2));
    }
}

#[test]
fn server_may_ask_for_more_patience() {
    let asked = Duration::from_secs(7);
    let error = Error::ResourceExhausted(Refusal { retry_after: Some(asked), ..Refusal::local("full") });
    assert!(Backoff::new().delay(&error) >= asked);
}

#[test]
fn a_pause_leaves_time_for_another_try() {
    let asked = Duration::from_secs(1);
    let busy = Error::ResourceExhausted(Refusal { retry_after: Some(asked), ..Refusal::local("busy") });
    for _ in 0..100 {
        let pause = Backoff::new().within(asked + Duration::from_millis(60), &busy);
        assert!(pause.is_some_and(|pause| pause >= asked && pause <= asked + Duration::from_millis(30)));
    }
    assert_eq!(Backoff::new().within(asked, &busy), None);
}

#[test]
fn what_is_not_safe_is_repeated_only_if_nothing_was_done() {
    let refused = Error::Connect { url: "https://h".into(), reason: "connection refused".into() };
    let untrusted = Error::Certificate { url: "https://h".into(), reason: "UnknownIssuer".into() };
    let rejected = Error::unprocessed("REQUEST_REJECTED");
    let lost = Error::unavailable("the connection was lost");
    let late = Error::no_answer(Duration::from_secs(1), None);
    let full = Error::ResourceExhausted(Refusal::local("the queue is full"));
    let allowed = |error| (Repeat::Anytime.allows(error), Repeat::Unprocessed.allows(error));
    assert_eq!(allowed(&refused), (true, true));
    assert_eq!(allowed(&untrusted), (false, false), "trying again comes to the same");
    assert_eq!(allowed(&rejected), (true, true));
    assert_eq!(allowed(&lost), (true, false));
    assert_eq!(allowed(&late), (false, false));
    assert_eq!(allowed(&full), (false, false));
    let busy = Refusal { retry_after: Some(Duration::ZERO), unprocessed: true, ..Refusal::local("busy") };
    assert_eq!(allowed(&Error::ResourceExhausted(busy)), (true, true));
}

/// The proto files say which calls may be repeated.
#[test]
fn the_api_says_what_is_safe() {
    assert_eq!(Repeat::of("ack"), Repeat::Anytime);
    assert_eq!(Repeat::of("list_queues"), Repeat::Anytime);
    assert_eq!(Repeat::of("create_token"), Repeat::Unprocessed);
    assert_eq!(Repeat::of("receive"), Repeat::Unprocessed);
}

/// Beyond that it could store the messages twice.
#[tokio::test(start_paused = true)]
async fn a_publish_is_repeated_only_as_long_as_the_server_knows_it_again() {
    let client = Client::connect_lazily(&Profile::new("http://127.0.0.1:1")).unwrap();
    let client = client.with_deadline(Duration::from_secs(3600));
    for (repeat, minutes) in [(Repeat::PUBLISH, 9), (Repeat::TRANSACTION, 55), (Repeat::Anytime, 60)] {
        let begun = Instant::now();
        let lost =
            |_: Request<()>| async { Err::<Response<()>, _>(Status::unavailable("the connection was lost")) };
        client.repeated(repeat, (), lost).await.unwrap_err();
        let end = Duration::from_secs(60 * minutes);
        assert!((end - Duration::from_secs(5)..=end).contains(&begun.elapsed()), "{:?}", begun.elapsed());
    }
}

#[test]
fn a_mistake_of_the_server_is_not_repeated() {
    assert!(!Repeat::PUBLISH.allows(&tonic::Status::internal("a mistake of the server").into()));
}
