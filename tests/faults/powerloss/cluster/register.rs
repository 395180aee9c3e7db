//! Checks that reads are never stale, using a queue's description as a register.
//!
//! One client writes increasing values while others read through each node. A read must not return a value
//! that was overwritten before the read began.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bbq_client::proto::QueueSettings;
use bbq_client::{Client, Profile};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

pub const QUEUE: &str = "register";

/// A slower write may have been retried, and its first attempt may still take effect later.
const RETRY_THRESHOLD: Duration = Duration::from_millis(250);
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Copy)]
struct Write {
    started: Instant,
    /// When the write was confirmed; `None` if it could still take effect later.
    confirmed: Option<Instant>,
}

struct Read {
    value: usize,
    started: Instant,
    ended: Instant,
}

#[derive(Default)]
pub struct Register {
    writes: Mutex<Vec<Write>>,
    reads: Mutex<Vec<Read>>,
}

fn settings(value: usize) -> QueueSettings {
    QueueSettings { description: value.to_string(), ..QueueSettings::default() }
}

impl Register {
    /// Creates the queue and starts the writer and the readers.
    pub async fn start(client: &Client, nodes: Vec<Profile>, tasks: &mut JoinSet<()>) -> Arc<Self> {
        client.create_queue(QUEUE, settings(0)).await.unwrap();
        let register = Arc::new(Self::default());
        let now = Instant::now();
        register.writes.lock().unwrap().push(Write { started: now, confirmed: Some(now) });
        tasks.spawn(Arc::clone(&register).write(client.clone()));
        for profile in nodes {
            let client = Client::connect_lazily(&profile).unwrap();
            tasks.spawn(Arc::clone(&register).read(client));
        }
        register
    }

    async fn write(self: Arc<Self>, client: Client) {
        for value in 1..=usize::MAX {
            let started = Instant::now();
            self.writes.lock().unwrap().push(Write { started, confirmed: None });
            let writing = client.update_queue(QUEUE, settings(value), vec!["description".to_owned()]);
            let done = timeout(CALL_TIMEOUT, writing).await;
            if matches!(done, Ok(Ok(_))) && started.elapsed() < RETRY_THRESHOLD {
                self.writes.lock().unwrap()[value].confirmed = Some(Instant::now());
            }
            sleep(Duration::from_millis(30)).await;
        }
    }

    async fn read(self: Arc<Self>, client: Client) {
        loop {
            let started = Instant::now();
            if let Ok(Ok(queue)) = timeout(CALL_TIMEOUT, client.get_queue(QUEUE)).await {
                let value = queue.settings.unwrap().description.parse().unwrap();
                self.reads.lock().unwrap().push(Read { value, started, ended: Instant::now() });
            }
            sleep(Duration::from_millis(10)).await;
        }
    }

    /// Asserts that no read was stale or from the future. Returns the number of reads.
    pub fn assert_holds(&self) -> usize {
        assert_eq!(self.violation(), None);
        self.reads.lock().unwrap().len()
    }

    fn violation(&self) -> Option<String> {
        let writes = self.writes.lock().unwrap();
        let reads = self.reads.lock().unwrap();
        for read in reads.iter() {
            let write = writes[read.value];
            if write.started >= read.ended {
                return Some(format!("{} was read before it was written", read.value));
            }
            let Some(confirmed) = write.confirmed else { continue };
            let later = writes[read.value + 1..].iter().position(|later| {
                later.started > confirmed && later.confirmed.is_some_and(|confirmed| confirmed < read.started)
            });
            if let Some(later) = later {
                let later = read.value + 1 + later;
                return Some(format!("{} was read after {later} had been confirmed", read.value));
            }
        }
        None
    }
}

#[test]
fn a_stale_read_is_detected() {
    let now = Instant::now();
    let at = |ms| now + Duration::from_millis(ms);
    let register = Register::default();
    for value in 0..3 {
        let started = at(value * 10);
        let confirmed = Some(at(value * 10 + 5));
        register.writes.lock().unwrap().push(Write { started, confirmed });
    }
    let read = |value, started, ended| {
        *register.reads.lock().unwrap() = vec![Read { value, started: at(started), ended: at(ended) }];
        register.violation().is_none()
    };
    assert!(read(0, 12, 13), "concurrent with the next write");
    assert!(!read(0, 16, 17));
    assert!(!read(2, 16, 17));
    assert!(read(1, 16, 40), "the read may have happened at its start");
}
