use super::*;

fn due(leases: &Leases) -> Vec<String> {
    let book = leases.book();
    book.due_by(Instant::now() + Duration::from_secs(600))
        .iter()
        .map(|(_, receipt)| receipt.to_string())
        .collect()
}

#[test]
fn lease_is_due_at_half_its_time_and_leaves_with_its_holder() {
    let leases = Leases::new(None);
    let start = Instant::now();
    let long = leases.hold("long".into(), Some(Duration::from_secs(60)));
    let short = leases.hold("short".into(), Some(Duration::from_secs(10)));
    assert_eq!(due(&leases), ["short", "long"]);
    assert_eq!(leases.receipts(), ["long", "short"]);
    let halves = start + Duration::from_secs(5)..=Instant::now() + Duration::from_secs(5);
    assert!(halves.contains(&leases.book().next_look.unwrap()));
    drop(short);
    assert_eq!(due(&leases), ["long"]);
    drop(long);
    assert!(leases.book().held.is_empty());
}

#[test]
fn a_lost_lease_goes_and_tells_and_a_late_answer_does_not_bring_it_back() {
    let leases = Leases::new(None);
    let a = leases.hold("a".into(), Some(Duration::from_secs(10)));
    let b = leases.hold("b".into(), Some(Duration::from_secs(10)));
    leases.book().delay(a.id, Instant::now() + Duration::from_secs(60));
    assert_eq!(due(&leases), ["b", "a"]);
    leases.lose(&["a"].into());
    assert!(a.is_over() && a.lost.is_cancelled());
    leases.book().extend(a.id, Instant::now(), Duration::from_secs(60));
    assert_eq!(due(&leases), ["b"]);
    assert!(!b.is_over());
    b.release();
    assert!(due(&leases).is_empty() && !b.lost.is_cancelled(), "what is settled is not lost");
}

#[test]
fn a_lease_that_was_not_extended_in_time_is_over() {
    let leases = Leases::new(None);
    let late = leases.hold("late".into(), Some(Duration::ZERO));
    assert!(late.is_over());
    leases.renew();
    assert!(!late.is_over(), "the server kept it");
}

#[test]
fn leases_are_extended_by_the_longest_that_came_or_by_what_was_asked_for() {
    let leases = Leases::new(None);
    let _old = leases.hold("old".into(), Some(Duration::from_millis(10)));
    assert_eq!(leases.book().length, LEASE_MIN);
    let _new = leases.hold("new".into(), Some(Duration::from_secs(5)));
    let _old = leases.hold("old".into(), Some(Duration::from_secs(3)));
    assert_eq!(leases.book().length, Duration::from_secs(5));
    assert_eq!(Leases::new(Some(Duration::from_secs(9))).book().length, Duration::from_secs(9));
}
