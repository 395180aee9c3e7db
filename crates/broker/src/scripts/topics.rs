//! Topics: a message goes once to every queue that has a matching binding.
//!
//! In a result, `a.q` is the copy of message `a` in queue `q`.

use bbq_engine::{Effects, Engine, Outcome, PublishError, RouteBudget, RouteError, TopicOutcome};
use bbq_types::{
    Attributes, BINDINGS_MAX, Binding, Command, Content, Fanout, PackedAttributes, Publication, QueueId,
    QueueSettings, Timestamp, TopicCommand,
};

use crate::interpreter::{budget, check};

#[test]
fn deleting_a_topic_deletes_its_bindings() {
    check(
        "queue q
         topic t
         topic t      -> exists
         bind t q a
         bind t q a   -> exists
         send t a x   -> x.q
         drop t
         send t a x   -> no-topic
         bind t q a   -> no-topic
         unbind t q a -> no-topic
         drop t       -> no-topic
         topic t
         send t a y   -> none
         delete q     -> 1 gone",
    );
}

#[test]
fn a_star_matches_one_word_and_a_hash_any_number() {
    check(
        "queue one
         queue any
         queue all
         topic t
         bind t one orders.*.created
         bind t any orders.#
         bind t all -
         send t orders.eu.created a  -> a.one a.any a.all
         send t orders.created b     -> b.any b.all
         send t orders c             -> c.any c.all
         send t orders.a.b.created d -> d.any d.all
         send t other e              -> e.all
         send t - f                  -> f.all
         ready any                   -> a.any b.any c.any d.any",
    );
}

#[test]
fn a_queue_that_is_bound_twice_gets_a_message_once() {
    check(
        "queue q
         topic t
         bind t q a.*
         bind t q *.b
         bind t q # +k=v
         send t a.b +k=v x -> x.q
         unbind t q a.*
         unbind t q *.b
         send t a.b +k=v y -> y.q
         send t a.b z      -> none
         ready q           -> x.q y.q",
    );
}

#[test]
fn pattern_and_attributes_must_both_match() {
    check(
        "queue q
         topic t
         bind t q a.# +color=red +size=large
         send t a.b +color=red +size=large +n=1 x -> x.q
         send t a.b +color=red y                  -> none
         send t a.b +color=red +size=small y      -> none
         send t b +color=red +size=large y        -> none
         unbind t q a.# +color=red                -> no-binding
         unbind t q a.# +size=large +color=red
         unbind t q a.# +size=large +color=red    -> no-binding",
    );
}

#[test]
fn a_topic_binds_only_queues_of_its_namespace() {
    check(
        "queue q
         queue team/q
         topic team/t
         bind team/t q - -> no-queue
         bind team/t team/q -
         send team/t a x -> x.team/q",
    );
}

#[test]
fn a_bound_queue_cannot_be_deleted() {
    check(
        "queue q
         topic t
         topic u
         bind t q a
         bind u q a
         delete q   -> bound to t
         unbind t q a
         delete q   -> bound to u
         restart    -> 0 released
         delete q   -> bound to u
         drop u
         delete q   -> 0 gone
         bind t q a -> no-queue",
    );
}

#[test]
fn topics_and_bindings_survive_a_restart() {
    check(
        "queue q
         queue r
         topic t
         bind t q a
         bind t r b +k=v
         bind t r c
         unbind t q a
         restart               -> 0 released
         send t a x            -> none
         send t b +k=v y z:100 -> y.r z.r
         bind t r c            -> exists
         bind t q a
         send t a x            -> x.q
         topic t               -> exists",
    );
}

#[test]
fn a_recreated_queue_has_no_bindings() {
    check(
        "queue q
         topic t
         bind t q a
         unbind t q a
         delete q   -> 0 gone
         queue q
         send t a x -> none",
    );
}

#[test]
fn one_full_queue_rejects_the_whole_topic_publish() {
    check(
        "queue small max:2
         queue large
         topic t
         bind t small a.#
         bind t large #
         send t a x y -> x.small y.small x.large y.large
         send t a z   -> full
         ready large  -> x.large y.large
         send t b z   -> z.large
         lease small  -> x.small#1
         send t a v   -> full
         ack x.small#1
         send t a w   -> w.small w.large",
    );
}

#[test]
fn each_queue_deduplicates_independently() {
    check(
        "queue q dedup:10s max:2
         queue r
         topic t
         bind t q #
         bind t r # +k=v
         send t a x=1          -> x.q
         send t a +k=v y=1 z=1 -> y.q=x.q z.q=x.q y.r z.r
         send t a +k=v v=2     -> v.q v.r
         send t a w=2          -> w.q=v.q
         send t a u=3          -> full
         restart               -> 0 released
         send t a s=1          -> s.q=x.q
         depth q               -> 2 ready 0 leased 36 bytes",
    );
}

struct Fixture {
    engine: Engine,
    effects: Effects,
}

impl Fixture {
    fn new(queues: &[&str]) -> Self {
        let mut fixture = Self { engine: Engine::default(), effects: Effects::default() };
        for name in queues {
            fixture.apply(Command::CreateQueue {
                name: name.parse().unwrap(),
                settings: QueueSettings::default(),
            });
        }
        fixture.apply(Command::Topic(TopicCommand::Create("t".parse().unwrap())));
        fixture
    }

    fn apply(&mut self, command: Command) -> Outcome {
        self.engine.apply(Timestamp(1), command, &mut self.effects)
    }
}

#[test]
fn an_invalid_fanout_rejects_the_whole_publication() {
    let mut fixture = Fixture::new(&["q"]);
    let messages = vec![Content("x".into()), Content("y".into())];
    let fanout = |queue, from, count| Fanout { queue: QueueId(queue), from, count };
    for bad in [fanout(9, 0, 1), fanout(0, 1, 2), fanout(0, 2, 0), fanout(0, u32::MAX, u32::MAX)] {
        let fanouts = [fanout(0, 0, 2), bad].into_iter().collect();
        let publication = Publication { messages: messages.clone(), fanouts, ..Publication::default() };
        let outcome = fixture.apply(Command::Publish(publication));
        assert_eq!(outcome, Outcome::PublishFailed(PublishError::NoQueue), "{bad:?}");
    }
    assert_eq!(fixture.engine.queue(QueueId(0)).unwrap().depth().ready, 0);
    assert!(fixture.effects.changes.is_empty());
}

#[test]
fn the_number_of_bindings_is_limited() {
    let mut fixture = Fixture::new(&["q"]);
    let bind = |number: usize| {
        let attributes = Attributes::from([("n".to_owned(), number.to_string())]);
        let binding = Binding { queue: QueueId(0), pattern: "#".parse().unwrap(), attributes };
        Command::Topic(TopicCommand::Bind("t".parse().unwrap(), binding))
    };
    for number in 0..BINDINGS_MAX {
        assert_eq!(fixture.apply(bind(number)), Outcome::Topic(TopicOutcome::Done));
    }
    assert_eq!(fixture.apply(bind(BINDINGS_MAX)), Outcome::Topic(TopicOutcome::Full));
    assert_eq!(fixture.apply(bind(7)), Outcome::Topic(TopicOutcome::Unchanged));
    fixture.engine.verify();
}

#[test]
fn consecutive_messages_for_a_queue_share_one_fanout() {
    let mut fixture = Fixture::new(&["q", "r"]);
    let topic = "t".parse().unwrap();
    let bind = |queue, key: &str| {
        let attributes = Attributes::from([("k".to_owned(), key.to_owned())]);
        let binding = Binding { queue: QueueId(queue), pattern: "".parse().unwrap(), attributes };
        Command::Topic(TopicCommand::Bind("t".parse().unwrap(), binding))
    };
    for command in [bind(0, "a"), bind(1, "a"), bind(1, "b")] {
        fixture.apply(command);
    }
    let messages: Vec<_> = ["a", "a", "b", "c", "a"]
        .map(|key| PackedAttributes::from(&Attributes::from([("k".to_owned(), key.to_owned())])))
        .into();
    let key = "x".parse().unwrap();
    let fanout = |queue, from, count| Fanout { queue: QueueId(queue), from, count };
    let expected = vec![fanout(0, 0, 2), fanout(0, 4, 1), fanout(1, 0, 3), fanout(1, 4, 1)];
    assert_eq!(fixture.engine.route(&topic, &key, &messages, &mut budget(7)), Ok(expected));
    assert!(fixture.engine.route(&topic, &key, &messages, &mut budget(6)).is_err());
}

/// Each binding matches nine attributes of the messages and fails on the tenth.
#[test]
fn near_matches_are_charged_to_the_comparison_budget() {
    let mut fixture = Fixture::new(&["q"]);
    let attributes = |last: usize| {
        let common = (0..9).map(|number| (format!("a{number}"), "same".to_owned()));
        common.chain([("z".to_owned(), last.to_string())]).collect::<Attributes>()
    };
    for number in 1..=100 {
        let binding =
            Binding { queue: QueueId(0), pattern: "".parse().unwrap(), attributes: attributes(number) };
        fixture.apply(Command::Topic(TopicCommand::Bind("t".parse().unwrap(), binding)));
    }
    let topic = "t".parse().unwrap();
    let key = "x".parse().unwrap();
    let route = |messages: usize, comparisons| {
        let messages = vec![PackedAttributes::from(&attributes(0)); messages];
        fixture.engine.route(&topic, &key, &messages, &mut RouteBudget { copies: 10, comparisons })
    };
    // 2,000 comparisons for two messages, plus a few for the pattern.
    assert_eq!(route(2, 2010), Ok(Vec::new()));
    assert_eq!(route(3, 2010), Err(RouteError::TooManyComparisons));
}
