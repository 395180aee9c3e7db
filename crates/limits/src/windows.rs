//! Flow-control windows that grow from a pool, so that idle connections are cheap and busy ones are fast.
//!
//! Every connection has a small base window. Whatever it has beyond that is charged to the caller that
//! authenticated on it, by the fair-share rule. A connection without a caller keeps the base window.
//!
//! Invariants:
//! - Credit cannot be taken back from a peer, so a receive window shrinks, and returns its bytes to the pool,
//!   only as the peer uses the credit.
//! - While the pool lasts, each large upload widens the receive window by its stream's window. An upload that
//!   is left unread therefore does not block the other calls of its connection.

use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use bbq_types::{FairShare, MemoryBudget, Owner};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

/// A window aims to hold the traffic of this long.
const PERIOD: Duration = Duration::from_secs(1);

/// How many uploads a receive window makes room for. No more than that may wait unread on one connection.
pub const UNREAD_UPLOADS_MAX: u64 = 8;
/// A request of at most this many bytes is not an upload: it fits into any base window.
const SMALL_REQUEST_BYTES: u64 = 8 << 10;
/// The size of gRPC's message prefix: the compression flag and the length.
const PREFIX_BYTES: usize = 5;

/// A connection that transmits fewer bytes than this in a period sends little more than keep-alives.
const IDLE_BYTES: u64 = 4 << 10;

/// The caller that a connection's windows are charged to. It is set by the first authenticated call.
pub type WindowOwner = Arc<OnceLock<Owner>>;

/// Gives a window's new size, in bytes, to the transport. It must not use the window.
pub type Resize = Box<dyn Fn(u64) + Send + Sync>;

/// The bytes from which the windows of all listeners grow. Clones share them. The default has no limit.
#[derive(Clone, Debug, Default)]
pub struct WindowPool {
    receive: Arc<Mutex<FairShare<Owner>>>,
    send: Arc<Mutex<FairShare<Owner>>>,
}

impl WindowPool {
    /// A pool with 3/8 of the budget's share for connections to receive, and 1/4 to send.
    #[must_use]
    pub fn new(budget: MemoryBudget) -> Self {
        let part = |bytes| Arc::new(Mutex::new(FairShare::new(bytes)));
        Self { receive: part(budget.connections() / 8 * 3), send: part(budget.connections() / 4) }
    }

    /// The receive window of one stream that suits `budget`, in bytes: at least 64 KiB.
    #[must_use]
    pub fn stream_window(budget: MemoryBudget) -> u64 {
        (budget.connections() / 448).next_power_of_two().max(64 << 10)
    }
}

/// The bounds of a connection's window, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct WindowBounds {
    /// The size without the pool.
    pub base: u64,
    /// The size beyond which traffic does not grow the window.
    pub max: u64,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The part of one window that is charged to the pool. Dropping it returns the bytes.
struct Lease {
    pool: Arc<Mutex<FairShare<Owner>>>,
    owner: WindowOwner,
    base: u64,
    bytes: u64,
    resize: Resize,
}

impl Lease {
    fn new(pool: &Arc<Mutex<FairShare<Owner>>>, owner: WindowOwner, base: u64, resize: Resize) -> Self {
        Self { pool: Arc::clone(pool), owner, base, bytes: 0, resize }
    }

    /// The size of the whole window.
    fn window(&self) -> u64 {
        self.base + self.bytes
    }

    /// How much more the owner may take, and the size of the pool.
    fn remaining_and_limit(&self) -> (u64, u64) {
        let pool = lock(&self.pool);
        (self.owner.get().map_or(0, |owner| pool.remaining_for(owner)), pool.limit())
    }

    /// Changes the lease to `bytes`, or to as much as the owner may have.
    fn set(&mut self, bytes: u64) {
        if bytes == self.bytes {
            return;
        }
        let Some(owner) = self.owner.get() else { return };
        let mut pool = lock(&self.pool);
        let bytes = bytes.min(self.bytes.saturating_add(pool.remaining_for(owner)));
        pool.add(owner.clone(), bytes.saturating_sub(self.bytes));
        pool.release(owner, self.bytes.saturating_sub(bytes));
        drop(pool);
        if std::mem::replace(&mut self.bytes, bytes) != bytes {
            (self.resize)(self.window());
        }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        if let Some(owner) = self.owner.get() {
            lock(&self.pool).release(owner, self.bytes);
        }
    }
}

/// The receive window of one connection.
pub struct ReceiveWindow {
    max: u64,
    stream_window: u64,
    state: Mutex<ReceiveState>,
}

struct ReceiveState {
    lease: Lease,
    /// The bytes that the open uploads may send without being read.
    upload_bytes: u64,
    /// The lease that the recent traffic calls for.
    traffic_bytes: u64,
    /// The bytes that have been read since `period_start`.
    read_bytes: u64,
    period_start: Instant,
}

/// Adds a quarter to `bytes`, because quinn announces credit only once an eighth of the window is free.
fn with_headroom(bytes: u64) -> u64 {
    bytes + bytes.div_ceil(4)
}

impl ReceiveWindow {
    /// A window of `bounds.base` bytes, for streams whose own windows are `stream_window` bytes.
    #[must_use]
    pub fn new(
        pool: &WindowPool,
        owner: WindowOwner,
        bounds: WindowBounds,
        stream_window: u64,
        resize: Resize,
    ) -> Arc<Self> {
        let state = ReceiveState {
            lease: Lease::new(&pool.receive, owner, bounds.base, resize),
            upload_bytes: 0,
            traffic_bytes: 0,
            read_bytes: 0,
            period_start: Instant::now(),
        };
        Arc::new(Self { max: bounds.max, stream_window, state: Mutex::new(state) })
    }

    /// Gives the current size to the transport, which may have started with less than the base.
    pub fn announce(&self) {
        let lease = &lock(&self.state).lease;
        (lease.resize)(lease.window());
    }

    /// Whether the connection's other calls can go on while `count` of its uploads are left unread.
    #[must_use]
    pub fn has_room_for_uploads(&self, count: u64) -> bool {
        let state = lock(&self.state);
        state.lease.bytes >= self.room_for_uploads(&state, count)
    }

    /// Starts to meter the body of a request.
    #[must_use]
    pub fn meter(self: &Arc<Self>) -> RequestMeter {
        RequestMeter { window: Arc::clone(self), prefix: [0; PREFIX_BYTES], read_bytes: 0, claimed_bytes: 0 }
    }

    /// Widens the window for an upload without a gRPC prefix, until the result is dropped. Call this only for a wait.
    /// The upload's end is unknown, so room that it held while it was read would remain as unused credit.
    #[must_use]
    pub fn make_room_for_upload(self: &Arc<Self>) -> RequestMeter {
        let mut state = lock(&self.state);
        state.upload_bytes += self.stream_window;
        self.adjust(&mut state, 0);
        let mut meter = self.meter();
        meter.claimed_bytes = self.stream_window;
        meter
    }

    fn room_for_uploads(&self, state: &ReceiveState, count: u64) -> u64 {
        with_headroom(state.upload_bytes.min(count * self.stream_window))
    }

    fn adjust(&self, state: &mut ReceiveState, read_bytes: u64) {
        state.read_bytes += read_bytes;
        if state.read_bytes >= state.lease.window() {
            let is_busy = state.period_start.elapsed() < PERIOD;
            let wanted = if is_busy { 2 * state.lease.window() } else { state.traffic_bytes / 2 };
            // Traffic leaves a quarter of the pool to uploads, and most of the rest to other connections.
            let (remaining, limit) = state.lease.remaining_and_limit();
            let allowed = remaining.saturating_add(state.lease.bytes).saturating_sub(limit / 4) / 4;
            state.traffic_bytes = wanted.min(allowed).min(self.max.saturating_sub(state.lease.base));
            (state.read_bytes, state.period_start) = (0, Instant::now());
        }
        let unused_credit = state.lease.bytes.saturating_sub(with_headroom(read_bytes));
        let bytes =
            self.room_for_uploads(state, UNREAD_UPLOADS_MAX).max(state.traffic_bytes).max(unused_credit);
        state.lease.set(bytes);
    }
}

/// Reports what is read of one request to its connection's [`ReceiveWindow`].
pub struct RequestMeter {
    window: Arc<ReceiveWindow>,
    prefix: [u8; PREFIX_BYTES],
    read_bytes: u64,
    /// This request's part of `ReceiveState::upload_bytes`.
    claimed_bytes: u64,
}

impl RequestMeter {
    /// Records that `data`, the next part of the body, has been read.
    pub fn record(&mut self, data: &[u8]) {
        let position = usize::try_from(self.read_bytes).unwrap_or(usize::MAX);
        for (known, byte) in self.prefix.iter_mut().skip(position).zip(data) {
            *known = *byte;
        }
        self.read_bytes += data.len() as u64;
        let [flags, length @ ..] = self.prefix;
        let declared_bytes = u64::from(u32::from_be_bytes(length)) + PREFIX_BYTES as u64;
        // A unary call of the Connect protocol has no prefix; see `ReceiveWindow::make_room_for_upload`.
        let is_upload = flags <= 1 && declared_bytes > SMALL_REQUEST_BYTES;
        let unread_bytes = if is_upload { declared_bytes.saturating_sub(self.read_bytes) } else { 0 };
        let claimed_bytes = unread_bytes.min(self.window.stream_window);
        let mut state = lock(&self.window.state);
        state.upload_bytes = state.upload_bytes - self.claimed_bytes + claimed_bytes;
        self.claimed_bytes = claimed_bytes;
        self.window.adjust(&mut state, data.len() as u64);
    }
}

impl Drop for RequestMeter {
    fn drop(&mut self) {
        if self.claimed_bytes > 0 {
            lock(&self.window.state).upload_bytes -= self.claimed_bytes;
        }
    }
}

/// The send window of one QUIC connection: how many bytes it buffers until they are acknowledged.
pub struct SendWindow {
    max: u64,
    state: Mutex<SendState>,
    grown: Notify,
}

struct SendState {
    lease: Lease,
    /// The bytes of the writes that began in this period.
    written_bytes: u64,
    /// The bytes of the writes that are not finished.
    writing_bytes: u64,
}

/// Counts a write as unfinished until it is dropped.
pub struct WriteGuard<'a> {
    window: &'a SendWindow,
    bytes: u64,
}

impl SendWindow {
    /// A window of `bounds.base` bytes. The caller must also run [`Self::follow_demand`].
    #[must_use]
    pub fn new(pool: &WindowPool, owner: WindowOwner, bounds: WindowBounds, resize: Resize) -> Self {
        let lease = Lease::new(&pool.send, owner, bounds.base, resize);
        let state = Mutex::new(SendState { lease, written_bytes: 0, writing_bytes: 0 });
        Self { max: bounds.max, state, grown: Notify::new() }
    }

    /// Grows the window for a write of `bytes`, if the pool allows.
    #[must_use]
    pub fn begin_write(&self, bytes: u64) -> WriteGuard<'_> {
        let mut state = lock(&self.state);
        state.written_bytes += bytes;
        state.writing_bytes += bytes;
        let demand = state.written_bytes.max(state.writing_bytes).min(self.max);
        if demand > state.lease.window() && state.lease.owner.get().is_some() {
            let bytes = self.lease_for(&state.lease, demand).max(state.lease.bytes);
            state.lease.set(bytes);
            self.grown.notify_one();
        }
        WriteGuard { window: self, bytes }
    }

    /// Room for twice the `demand`, but no more than stays available to the owner's other connections.
    fn lease_for(&self, lease: &Lease, demand: u64) -> u64 {
        let allowed = lease.remaining_and_limit().0.saturating_add(lease.bytes) / 2;
        (2 * demand).min(self.max).saturating_sub(lease.base).min(allowed)
    }

    /// Resizes the window once a period while it is in use. `transmitted` returns the bytes that the
    /// connection has sent since it was opened.
    pub async fn follow_demand(&self, transmitted: impl Fn() -> u64) -> Infallible {
        loop {
            self.grown.notified().await;
            let mut total = transmitted();
            let mut unsent_bytes = 0;
            loop {
                sleep(PERIOD).await;
                let previous = std::mem::replace(&mut total, transmitted());
                let sent_bytes = total - previous;
                let mut state = lock(&self.state);
                let written_bytes = std::mem::take(&mut state.written_bytes);
                // A window below what is buffered would block every call until a slow link has caught up. The
                // estimate decays when nothing is sent, because a reset discards its stream's data.
                unsent_bytes = (unsent_bytes + written_bytes).saturating_sub(sent_bytes);
                if sent_bytes < IDLE_BYTES {
                    unsent_bytes /= 2;
                }
                let demand = written_bytes.max(state.writing_bytes).max(unsent_bytes);
                let bytes = self.lease_for(&state.lease, demand);
                state.lease.set(bytes);
                if 2 * demand <= state.lease.base {
                    break;
                }
            }
        }
    }
}

impl Drop for WriteGuard<'_> {
    fn drop(&mut self) {
        lock(&self.window.state).writing_bytes -= self.bytes;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    const KIB: u64 = 1 << 10;
    const BOUNDS: WindowBounds = WindowBounds { base: 16 * KIB, max: 16 << 20 };
    const STREAM_WINDOW: u64 = 64 * KIB;

    fn owner(name: &str) -> WindowOwner {
        Arc::new(OnceLock::from(Owner::Token(name.into())))
    }

    /// The size that a transport was last given.
    fn transport() -> (Arc<AtomicU64>, Resize) {
        let size = Arc::new(AtomicU64::new(BOUNDS.base));
        (Arc::clone(&size), Box::new(move |bytes| size.store(bytes, Ordering::Relaxed)))
    }

    fn receive_window(pool: &WindowPool, owner: WindowOwner) -> (Arc<ReceiveWindow>, Arc<AtomicU64>) {
        let (size, resize) = transport();
        (ReceiveWindow::new(pool, owner, BOUNDS, STREAM_WINDOW, resize), size)
    }

    /// An upload of which only the prefix has been read, in two parts.
    fn begin_upload(window: &Arc<ReceiveWindow>, length: u32) -> RequestMeter {
        let mut meter = window.meter();
        let [first, rest @ ..] = length.to_be_bytes();
        meter.record(&[0, first]);
        meter.record(&rest);
        meter
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_without_a_caller_keeps_its_base_windows() {
        let pool = WindowPool::default();
        let (window, size) = receive_window(&pool, WindowOwner::default());
        begin_upload(&window, 1 << 20).record(&[0; 100_000]);
        assert_eq!(size.load(Ordering::Relaxed), BOUNDS.base);
        let (size, resize) = transport();
        drop(SendWindow::new(&pool, WindowOwner::default(), BOUNDS, resize).begin_write(1 << 20));
        assert_eq!(size.load(Ordering::Relaxed), BOUNDS.base);
    }

    #[tokio::test(start_paused = true)]
    async fn uploads_widen_the_window_until_they_are_read() {
        let pool = WindowPool::new(MemoryBudget::MIN);
        let (window, size) = receive_window(&pool, owner("shop"));
        let uploads: Vec<_> = (0..4).map(|_| begin_upload(&window, 1 << 20)).collect();
        let widened = size.load(Ordering::Relaxed);
        assert!(widened - 4 * STREAM_WINDOW > widened / 8 + BOUNDS.base / 2, "{widened}");
        for mut upload in uploads {
            for _ in 0..256 {
                sleep(PERIOD).await;
                upload.record(&[0; 4096]);
            }
        }
        assert_eq!(size.load(Ordering::Relaxed), BOUNDS.base);
        assert_eq!(lock(&pool.receive).held(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn an_upload_without_a_prefix_has_room_while_it_waits_and_leaves_no_credit() {
        let pool = WindowPool::new(MemoryBudget::MIN);
        let (window, _) = receive_window(&pool, owner("shop"));
        let mut upload = window.meter();
        upload.record(&[b'{'; 5000]);
        let room = window.make_room_for_upload();
        assert!(lock(&pool.receive).held() > STREAM_WINDOW && window.has_room_for_uploads(1));
        drop(room);
        for _ in 0..256 {
            sleep(PERIOD).await;
            upload.record(&[b' '; 4096]);
        }
        assert_eq!(lock(&pool.receive).held(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn unused_credit_stays_charged_but_leaves_room_for_other_callers() {
        let pool = WindowPool::new(MemoryBudget::MIN);
        let greedy: Vec<_> = (0..100).map(|_| receive_window(&pool, owner("greedy"))).collect();
        for (window, _) in &greedy {
            drop(begin_upload(window, 1 << 20));
        }
        let credit: u64 = greedy.iter().map(|(_, size)| size.load(Ordering::Relaxed) - BOUNDS.base).sum();
        let held = lock(&pool.receive).held();
        let limit = MemoryBudget::MIN.connections() / 8 * 3;
        assert!(credit == held && held <= limit.div_ceil(2), "{credit} of {limit}");
        for (name, has_room) in [("greedy", false), ("other", true)] {
            let (window, _) = receive_window(&pool, owner(name));
            let _upload = begin_upload(&window, 1 << 20);
            assert_eq!(window.has_room_for_uploads(UNREAD_UPLOADS_MAX), has_room, "{name}");
        }
        drop(greedy);
        assert_eq!(lock(&pool.receive).held(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn many_small_requests_grow_the_window() {
        let (window, size) = receive_window(&WindowPool::new(MemoryBudget::new(2 << 30)), owner("shop"));
        (0..20_000).for_each(|_| window.meter().record(&[0; 1000]));
        assert!(size.load(Ordering::Relaxed) > 4 << 20);
    }

    #[tokio::test(start_paused = true)]
    async fn a_send_window_holds_what_a_slow_link_has_not_sent_and_then_returns_to_the_pool() {
        const LINK_BYTES_PER_SECOND: u64 = 100 * KIB;
        let pool = WindowPool::default();
        let (size, resize) = transport();
        let window = SendWindow::new(&pool, owner("shop"), BOUNDS, resize);
        let started = Instant::now();
        let bytes = 20 * LINK_BYTES_PER_SECOND;
        let transmitted = || (started.elapsed().as_secs() * LINK_BYTES_PER_SECOND).min(bytes);
        drop(window.begin_write(bytes));
        let watch = async {
            for _ in 0..25 {
                assert!(size.load(Ordering::Relaxed) > bytes - transmitted());
                sleep(PERIOD).await;
            }
        };
        tokio::select! {
            never = window.follow_demand(transmitted) => match never {},
            () = watch => {}
        }
        assert_eq!((size.load(Ordering::Relaxed), lock(&pool.send).held()), (BOUNDS.base, 0));
    }
}
