//! Tests docs/guides/other-languages.md: generates, builds and runs the C++ client, and generates other
//! clients.

use std::collections::BTreeMap;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use bbq_harness::pages::{DocShell, block, page, tool};
use bbq_harness::root;

const PAGE: &str = "docs/guides/other-languages.md";

/// Asserts prerequisites, each a program name or a shell command.
fn require(needed: &[&str]) {
    let works = |command: &str| Command::new("sh").args(["-c", command]).output().unwrap().status.success();
    let command =
        |need: &str| if need.contains(' ') { need.to_owned() } else { format!("command -v {need}") };
    let missing = needed.iter().filter(|need| !works(&command(need))).copied().collect::<Vec<_>>();
    assert!(
        missing.is_empty(),
        "{missing:?} failed or is missing; clients/examples/install gets it on Debian"
    );
}

const GENERATORS: [&str; 2] = ["protoc", "grpc_cpp_plugin"];

fn generate(language: &str, directory: &Path) -> Output {
    let script = root().join("tools/generate-client");
    Command::new(script).arg(language).arg(directory).output().unwrap()
}

/// Reads all files under `directory`, keyed by relative path.
fn files(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    let mut pending = vec![directory.to_owned()];
    while let Some(next) = pending.pop() {
        for entry in std::fs::read_dir(next).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                pending.push(path);
            } else {
                files.insert(path.strip_prefix(directory).unwrap().to_owned(), std::fs::read(path).unwrap());
            }
        }
    }
    files
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn the_cpp_example_works() {
        let needed = ["g++", "make", "pkg-config --exists grpc++ protobuf"];
        require(&[&needed[..], &GENERATORS].concat());
        // Compile first, so that the build does not count against the shell's timeout.
        let make = Command::new("make").arg("-C").arg(root().join("clients/examples/cpp")).output().unwrap();
        assert!(make.status.success(), "{}", String::from_utf8_lossy(&make.stderr));
        assert!(!String::from_utf8_lossy(&make.stderr).contains("warning"), "{make:?}");
        let shell = DocShell::start().await;
        symlink(root().join("target/examples-cpp"), shell.directory.path().join("build")).unwrap();
        let commands = format!("CHECKOUT='{}'\n{}", root().display(), block(&page(PAGE), "cpp"));
        let printed = shell.run(&commands, &[]).await.ok();
        let expected = block(&page(PAGE), "cpp-output");
        assert!(printed.ends_with(&expected), "{printed}\nis not\n{expected}");
        assert_eq!(shell.counts("cpp-example").await, (0, 0));
        // The example also works on an existing queue, and prints the server's error message.
        let printed = shell.run(&commands, &[]).await.ok();
        assert!(printed.contains("received 5 two, attempt 1\n"), "{printed}");
        let failed = shell.run(&commands.replace("\"$TOKEN\"", "wrong"), &[]).await;
        assert_eq!(failed.code, Some(1), "{failed:?}");
        assert!(failed.stderr.contains("code 16: the bearer token is unknown"), "{failed:?}");
    }

    #[test]
    fn buf_and_the_script_generate_the_same_code() {
        require(&GENERATORS);
        let directory = tempfile::tempdir().unwrap();
        let by_script = directory.path().join("script");
        let output = generate("cpp", &by_script);
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let listed = String::from_utf8(output.stdout).unwrap();
        let by_script_files = files(&by_script);
        assert_eq!(listed.lines().count(), by_script_files.len());
        std::fs::write(directory.path().join("buf.gen.yaml"), block(&page(PAGE), "buf.gen.yaml")).unwrap();
        let output = Command::new(tool("buf"))
            .arg("generate")
            .arg(root().join("proto"))
            .current_dir(directory.path())
            .output()
            .unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let by_buf = files(&directory.path().join("generated"));
        // A header and a source file, for the messages and for the services.
        assert_eq!(by_buf.len(), 4 * files(&root().join("proto/bbq")).len(), "{:?}", by_buf.keys());
        assert!(
            by_buf.keys().eq(by_script_files.keys()),
            "{:?}, {:?}",
            by_buf.keys(),
            by_script_files.keys()
        );
        // Message files embed a compiler-specific descriptor, so only service files are byte-identical.
        for (path, code) in by_buf.iter().filter(|(path, _)| path.to_string_lossy().contains(".grpc.pb.")) {
            assert!(&by_script_files[path] == code, "{} differs", path.display());
        }
    }

    #[test]
    fn the_script_generates_other_languages_and_reports_missing_plugins() {
        let needed = ["grpc_ruby_plugin", "grpc_php_plugin"];
        require(&[&needed[..], &GENERATORS].concat());
        let directory = tempfile::tempdir().unwrap();
        for (language, services) in [
            ("ruby", "bbq/v1/queue_service_services_pb.rb"),
            ("php", "Bbq/V1/QueueServiceClient.php"),
            ("python", "bbq/v1/queue_service_pb2_grpc.py"),
        ] {
            let directory = directory.path().join(language);
            let output = generate(language, &directory);
            assert!(output.status.success(), "{language}: {}", String::from_utf8_lossy(&output.stderr));
            assert!(files(&directory).contains_key(Path::new(services)), "{language}");
        }
        for (language, expected) in [
            ("klingon", "protoc knows no 'klingon', and 'protoc-gen-klingon' is not on the PATH"),
            ("go", "has a recipe with buf"),
            ("kotlin", "'grpc_kotlin_plugin' is not on the PATH"),
        ] {
            let output = generate(language, &directory.path().join(language));
            assert_eq!(output.status.code(), Some(1), "{language}: {output:?}");
            assert!(String::from_utf8_lossy(&output.stderr).contains(expected), "{language}: {output:?}");
            assert!(!directory.path().join(language).exists(), "{language}");
        }
    }
}
