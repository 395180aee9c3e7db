//! `bbq serve --ephemeral`, the throw-away server behind the clients' testing modules.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use bbq_harness::Cli;
use bbq_harness::command::bbq;
use bbq_harness::process::Process;
use rustix::process::Signal;

fn disk_usage(path: &Path) -> u64 {
    let children = std::fs::read_dir(path).into_iter().flatten().flatten();
    let own = std::fs::metadata(path).map_or(0, |metadata| metadata.blocks() * 512);
    own + children.map(|child| disk_usage(&child.path())).sum::<u64>()
}

#[tokio::test]
async fn an_ephemeral_server_is_small_ignores_the_environment_and_leaves_nothing_behind() {
    for signal in [None, Some(Signal::TERM)] {
        let temporary = tempfile::tempdir().unwrap();
        let current = tempfile::tempdir().unwrap();
        std::fs::write(current.path().join("bbq.toml"), "not TOML").unwrap();
        let mut command = bbq();
        command.args(["serve", "--ephemeral"]).current_dir(current.path()).env("TMPDIR", temporary.path());
        command.env("BBQ_DATA_DIR", "production").env("BBQ_LISTEN", "nowhere");
        let mut server = Process::spawn(command);
        let line: serde_json::Value = serde_json::from_str(&server.stdout.lines(1).await[0]).unwrap();
        assert!(line["url"].as_str().unwrap().starts_with("https://127.0.0.1:"), "{line}");
        let profile = Path::new(line["profile"].as_str().unwrap());
        Cli::new(&["queue", "create", "jobs"]).profile(profile).run().await.ok();
        Cli::new(&["publish", "jobs", "hello"]).profile(profile).run().await.ok();
        assert!((1 << 20..8 << 20).contains(&disk_usage(temporary.path())));

        match signal {
            Some(signal) => server.signal(signal),
            None => server.close_stdin(),
        }
        assert!(server.wait().await.success());
        assert_eq!(std::fs::read_dir(temporary.path()).unwrap().count(), 0);
        assert_eq!(std::fs::read_dir(current.path()).unwrap().count(), 1);
    }
}
