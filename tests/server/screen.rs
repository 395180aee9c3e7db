//! `bbq queue watch` on a terminal.

use std::fs::{File, OpenOptions};
use std::io::{Read as _, Write as _};
use std::process::Stdio;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use rustix::termios::{Winsize, tcsetwinsize};

use crate::support::{Server, eventually};

/// Both ends of a terminal: what a person has, and what a program gets.
fn terminal() -> (File, File) {
    let person = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).unwrap();
    grantpt(&person).unwrap();
    unlockpt(&person).unwrap();
    tcsetwinsize(&person, Winsize { ws_row: 30, ws_col: 120, ws_xpixel: 0, ws_ypixel: 0 }).unwrap();
    let name = ptsname(&person, Vec::new()).unwrap();
    let program = OpenOptions::new().read(true).write(true).open(name.to_str().unwrap()).unwrap();
    (File::from(person), program)
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_open_a_queue_and_delete_a_message() {
    let server = Server::start().await;
    server.run(&["queue", "create", "letters"]).await.ok();
    server.run(&["publish", "letters", "one", "two"]).await.ok();
    let (mut person, program) = terminal();
    let end = || Stdio::from(program.try_clone().unwrap());
    let mut watch = tokio::process::Command::new(env!("CARGO_BIN_EXE_bbq"))
        .args(["queue", "watch", "--interval", "100ms", "--profile"])
        .arg(server.profile_path())
        .env("TERM", "xterm")
        .stdin(end())
        .stdout(end())
        .stderr(end())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    drop(program);
    let seen = Arc::new(Mutex::new(Vec::new()));
    let (seeing, mut eyes) = (Arc::clone(&seen), person.try_clone().unwrap());
    std::thread::spawn(move || {
        let mut piece = [0; 4096];
        // It ends with an error once the program is gone.
        while let Ok(count @ 1..) = eyes.read(&mut piece) {
            seeing.lock().unwrap().extend_from_slice(&piece[..count]);
        }
    });
    let shows = async |text: &str| {
        let has = || String::from_utf8_lossy(&seen.lock().unwrap()).contains(text).then_some(());
        eventually(text, async || has()).await;
        seen.lock().unwrap().clear();
    };
    shows("letters").await;
    person.write_all(b"\r").unwrap();
    shows("has no consumers").await;
    person.write_all(b"d").unwrap();
    shows("Delete message 1?").await;
    person.write_all(b"y").unwrap();
    eventually("one message is left", async || {
        (server.run(&["peek", "letters", "--json"]).await.json().len() == 1).then_some(())
    })
    .await;
    person.write_all(b"q").unwrap();
    let status = tokio::time::timeout(Duration::from_secs(20), watch.wait()).await.unwrap().unwrap();
    assert!(status.success());
}
