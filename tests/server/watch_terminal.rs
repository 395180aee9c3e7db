//! Commands that behave differently on a terminal.

use std::fs::{File, OpenOptions};
use std::io::{Read as _, Write as _};
use std::process::Stdio;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use rustix::termios::{Winsize, tcsetwinsize};

use crate::support::{Server, bbq, eventually, within};

/// Opens a pseudo-terminal and returns its master and slave ends.
fn terminal() -> (File, File) {
    let master = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).unwrap();
    grantpt(&master).unwrap();
    unlockpt(&master).unwrap();
    tcsetwinsize(&master, Winsize { ws_row: 30, ws_col: 120, ws_xpixel: 0, ws_ypixel: 0 }).unwrap();
    let name = ptsname(&master, Vec::new()).unwrap();
    let slave = OpenOptions::new().read(true).write(true).open(name.to_str().unwrap()).unwrap();
    (File::from(master), slave)
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_open_a_queue_and_delete_a_message() {
    let server = Server::start().await;
    server.run(&["queue", "create", "letters"]).await.ok();
    server.run(&["publish", "letters", "one", "two"]).await.ok();
    let (mut master, slave) = terminal();
    let stdio = || Stdio::from(slave.try_clone().unwrap());
    let mut watch = bbq()
        .args(["queue", "watch", "--interval", "100ms", "--profile"])
        .arg(server.profile_path())
        .env("TERM", "xterm")
        .stdin(stdio())
        .stdout(stdio())
        .stderr(stdio())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    drop(slave);
    let screen = Arc::new(Mutex::new(Vec::new()));
    let (captured, mut reader) = (Arc::clone(&screen), master.try_clone().unwrap());
    std::thread::spawn(move || {
        let mut buffer = [0; 4096];
        // The read fails once the program has exited.
        while let Ok(count @ 1..) = reader.read(&mut buffer) {
            captured.lock().unwrap().extend_from_slice(&buffer[..count]);
        }
    });
    let until_shown = async |text: &str| {
        let has = || String::from_utf8_lossy(&screen.lock().unwrap()).contains(text).then_some(());
        eventually(text, async || has()).await;
        screen.lock().unwrap().clear();
    };
    until_shown("letters").await;
    master.write_all(b"\r").unwrap();
    until_shown("has no consumers").await;
    master.write_all(b"d").unwrap();
    until_shown("Delete message 1?").await;
    master.write_all(b"y").unwrap();
    eventually("one message is left", async || {
        (server.run(&["peek", "letters", "--json"]).await.json().len() == 1).then_some(())
    })
    .await;
    master.write_all(b"q").unwrap();
    let status = tokio::time::timeout(Duration::from_secs(20), watch.wait()).await.unwrap().unwrap();
    assert!(status.success());
}

#[tokio::test(flavor = "multi_thread")]
async fn deleting_a_queue_asks_if_it_holds_messages() {
    let server = Server::start().await;
    let delete = async |queue: &str, answer: &str| {
        let (mut master, slave) = terminal();
        master.write_all(answer.as_bytes()).unwrap();
        let mut command = crate::support::command::bbq();
        command.args(["queue", "delete", queue, "--profile"]).arg(server.profile_path()).kill_on_drop(true);
        command.stdin(slave.try_clone().unwrap()).stderr(slave).stdout(Stdio::null());
        within("the exit", command.status()).await.unwrap().success()
    };
    for queue in ["empty", "full"] {
        server.run(&["queue", "create", queue]).await.ok();
    }
    server.run(&["publish", "full", "one"]).await.ok();
    assert!(delete("empty", "").await);
    assert!(!delete("full", "\n").await);
    server.until_counts("full", 1, 0).await;
    assert!(delete("full", "y\n").await);
    assert!(server.run(&["queue", "list", "--json"]).await.json().is_empty());
}
