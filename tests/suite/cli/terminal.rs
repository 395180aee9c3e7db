//! Runs `bbq` on a pseudo-terminal.

use std::fs::File;
use std::io::{Read as _, Write as _};

use bbq_harness::{Server, within};
use rustix::fs::{Mode, OFlags};
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};

/// Runs `line` with `typed` as its input. Returns the exit code, and all that the terminal shows.
pub(super) async fn run_on_terminal(server: &Server, line: &str, typed: &str) -> (Option<i32>, String) {
    let mut screen = File::from(openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).unwrap());
    rustix::io::fcntl_setfd(&screen, rustix::io::FdFlags::CLOEXEC).unwrap();
    grantpt(&screen).unwrap();
    unlockpt(&screen).unwrap();
    let path = ptsname(&screen, Vec::new()).unwrap();
    let mut child = {
        let flags = OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC;
        let terminal = || rustix::fs::open(&path, flags, Mode::empty()).unwrap();
        let mut command = bbq_harness::bbq();
        command.arg("--profile").arg(server.profile_path()).args(line.split(' '));
        command.stdin(terminal()).stdout(terminal()).stderr(terminal()).kill_on_drop(true).spawn().unwrap()
    };
    screen.write_all(typed.as_bytes()).unwrap();
    let shown = tokio::task::spawn_blocking(move || {
        let mut shown = Vec::new();
        // The read ends with EIO when the command has exited.
        _ = screen.read_to_end(&mut shown);
        String::from_utf8(shown).unwrap()
    });
    let status = within(line, child.wait()).await.unwrap();
    (status.code(), shown.await.unwrap())
}
