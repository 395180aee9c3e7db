//! A TCP proxy that puts a delay between the nodes of a cluster.
//!
//! It uses threads, because tokio's timers round up to whole milliseconds. It delays bytes and loses none, so unlike a
//! real link it does not slow down TCP's congestion control.

use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::sync_channel;
use std::thread;
use std::time::{Duration, Instant};

const READ_BYTES: usize = 64 << 10;
/// How many reads may be on their way in one direction.
const READS_MAX: usize = 4096;

/// A listener on loopback. Dropping it closes the port; open connections end with their peers.
pub struct DelayProxy {
    port: u16,
    is_closed: Arc<AtomicBool>,
}

impl DelayProxy {
    /// Forwards connections from the loopback port `port` to `target`, and adds half of `round_trip` each way.
    pub fn start(port: u16, target: u16, round_trip: Duration) -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))?;
        let proxy = Self { port, is_closed: Arc::default() };
        let is_closed = Arc::clone(&proxy.is_closed);
        thread::spawn(move || {
            while let Ok((client, _)) = listener.accept()
                && !is_closed.load(Ordering::SeqCst)
            {
                // If the target is not up yet, the client sees a closed connection and tries again.
                _ = connect(&client, target, round_trip / 2);
            }
        });
        Ok(proxy)
    }
}

impl Drop for DelayProxy {
    fn drop(&mut self) {
        self.is_closed.store(true, Ordering::SeqCst);
        // Wakes the thread that waits in `accept`.
        _ = TcpStream::connect((Ipv4Addr::LOCALHOST, self.port));
    }
}

fn connect(client: &TcpStream, target: u16, delay: Duration) -> io::Result<()> {
    let server = TcpStream::connect((Ipv4Addr::LOCALHOST, target))?;
    for (from, to) in [(client, &server), (&server, client)] {
        to.set_nodelay(true)?;
        copy_with_delay(from.try_clone()?, to.try_clone()?, delay);
    }
    Ok(())
}

fn copy_with_delay(mut from: TcpStream, mut to: TcpStream, delay: Duration) {
    let (sender, reads) = sync_channel(READS_MAX);
    thread::spawn(move || {
        let mut buffer = vec![0; READ_BYTES];
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            if sender.send((Instant::now() + delay, buffer[..length].to_vec())).is_err() {
                break;
            }
        }
    });
    thread::spawn(move || {
        for (due, bytes) in reads {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            if to.write_all(&bytes).is_err() {
                break;
            }
        }
        _ = to.shutdown(Shutdown::Write);
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::process::free_port;

    #[test]
    fn an_echo_takes_at_least_the_round_trip() -> anyhow::Result<()> {
        let round_trip = Duration::from_millis(40);
        let server = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let proxy = DelayProxy::start(free_port()?, server.local_addr()?.port(), round_trip)?;
        thread::spawn(move || server.accept().and_then(|(stream, _)| io::copy(&mut &stream, &mut &stream)));

        let mut client = TcpStream::connect((Ipv4Addr::LOCALHOST, proxy.port))?;
        let started = Instant::now();
        client.write_all(b"ping")?;
        client.shutdown(Shutdown::Write)?;
        let mut echo = String::new();
        client.read_to_string(&mut echo)?;
        anyhow::ensure!(echo == "ping" && started.elapsed() >= round_trip);
        Ok(())
    }
}
