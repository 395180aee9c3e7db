//! Tests of which transactions the engine remembers, and for how long.

use std::collections::BTreeMap;

use bbq_types::{
    Command, Content, Fanout, IdempotencyKey, Publication, Published, QueueId, QueueSettings, Sequence,
    SmallList, TRANSACTION_RETENTION, TRANSACTIONS_BYTES_MAX, Timestamp, Transaction, TransactionId,
    TransactionName,
};

use crate::transactions::Transactions;
use crate::{Effects, Engine, Outcome, PriorResult, PublishError};

struct Many {
    engine: Engine,
    now: u64,
    kept: BTreeMap<u64, Option<Transaction>>,
}

impl Many {
    fn new() -> Self {
        let mut many = Self { engine: Engine::default(), now: 1, kept: BTreeMap::new() };
        many.apply(Command::CreateQueue { name: "q".parse().unwrap(), settings: QueueSettings::default() });
        many
    }

    fn apply(&mut self, command: Command) -> Outcome {
        self.engine.apply(Timestamp(self.now), command, &mut Effects::default())
    }

    fn transact(&mut self, owner: &str, id: u64, copies: usize) -> Outcome {
        let (namespace, owner) = ("n".to_owned(), owner.to_owned());
        let name = TransactionName { namespace, owner, id: id.to_string() }.into();
        let id = TransactionId { name, request_hash: [0; 2] };
        let copies = SmallList::from_elem(Fanout { queue: QueueId(0), from: 0, count: 1 }, copies);
        let (id, messages) = (Some(IdempotencyKey::Transaction(id)), vec![Content("x".into())]);
        self.apply(Command::Publish(Publication { id, acks: Vec::new(), messages, fanouts: copies }))
    }

    /// How many are remembered.
    fn count(&mut self) -> usize {
        let mut all = self.kept.clone();
        all.extend(self.engine.take_dirty().transactions);
        all.retain(|_, kept| kept.is_some());
        self.kept = all;
        self.kept.len()
    }
}

fn before(outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::PublishFailed(PublishError::Repeated(PriorResult::Completed(_))))
}

fn one(owner: &str, id: u64) -> Transaction {
    let name = TransactionName { namespace: "n".into(), owner: owner.into(), id: id.to_string() };
    Transaction::new(TransactionId { name: name.into(), request_hash: [0; 2] }, Timestamp(1), &[], &[])
}

#[test]
fn strangers_never_push_out_a_transaction() {
    let mut all = Transactions::new(100_000);
    all.remember(one("shop", 0), Timestamp(1));
    for stranger in ["a", "b", "c"] {
        (0..1000).for_each(|id| all.remember(one(stranger, id), Timestamp(1)));
        all.verify();
    }
    let knows = |owner, id| all.recall(&one(owner, id).id, Timestamp(1)).is_some();
    assert!(knows("shop", 0), "its retry is not stored twice");
    assert!(knows("c", 999) && knows("a", 999));
    assert!(!knows("a", 0), "who makes too many forgets its own oldest");
}

#[test]
fn an_application_that_is_alone_has_50_000_remembered() {
    let copies = [Fanout { queue: QueueId(1), from: 0, count: 1 }];
    let Transaction { id, committed_at: at, .. } = one("a-token-with-a-name", u64::MAX);
    let each = Transaction::new(id, at, &copies, &[Published { first: Sequence(1), duplicates: Vec::new() }])
        .bytes();
    assert!(TRANSACTIONS_BYTES_MAX / 2 / each >= 50_000, "{each} bytes each");
}

#[test]
fn owners_may_use_the_same_id() {
    let mut many = Many::new();
    assert!(!before(&many.transact("a", 7, 1)));
    assert!(!before(&many.transact("b", 7, 1)));
    assert!(before(&many.transact("a", 7, 1)) && before(&many.transact("b", 7, 1)));
}

#[test]
fn those_whose_time_is_over_go_though_nobody_makes_another() {
    let mut many = Many::new();
    (0..10).for_each(|id| _ = many.transact("n", id, 1));
    assert_eq!(many.count(), 10);
    assert!(!many.engine.needs_pruning(Timestamp(many.now)));
    many.now += TRANSACTION_RETENTION.0;
    assert!(many.engine.needs_pruning(Timestamp(many.now)));
    many.apply(Command::Prune { limit: 64 });
    assert_eq!(many.count(), 6, "a command forgets only so many");
    many.apply(Command::Prune { limit: 1000 });
    assert_eq!(many.count(), 0);
    assert!(!many.engine.needs_pruning(Timestamp(many.now)));
    many.engine.verify();
}
