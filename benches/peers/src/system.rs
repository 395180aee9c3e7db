//! The systems under test: their names, executables and versions.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use clap::ValueEnum;

use crate::settings::{Nodes, Settings};

/// The packages in [`Settings::servers`], as lines of `name=version`.
const PACKAGES: &str = include_str!("../../servers.txt");

/// A system under test.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum System {
    BbqPlain,
    Redis,
    BbqHttp2,
    BbqHttp3,
    RedisTls,
    Rabbitmq,
    Postgres,
}

impl System {
    /// The display name.
    pub fn name(self) -> &'static str {
        match self {
            Self::BbqHttp3 => "BBQ, HTTP/3, TLS",
            Self::BbqHttp2 => "BBQ, HTTP/2, TLS",
            Self::BbqPlain => "BBQ, HTTP/2",
            Self::RedisTls => "Redis Streams, TLS",
            Self::Redis => "Redis Streams",
            Self::Rabbitmq => "RabbitMQ quorum queue",
            Self::Postgres => "PostgreSQL SKIP LOCKED",
        }
    }

    /// Whether this is BBQ, on any transport.
    pub fn is_bbq(self) -> bool {
        matches!(self, Self::BbqHttp3 | Self::BbqHttp2 | Self::BbqPlain)
    }

    /// Whether it is measured with this many nodes. A cluster must fsync on a majority before it confirms.
    pub fn runs_with(self, nodes: Nodes) -> bool {
        nodes == Nodes::One || self.is_bbq() || self == Self::Rabbitmq
    }

    /// Its server program.
    pub fn program(self, settings: &Settings) -> Result<PathBuf> {
        let program = match self {
            Self::BbqHttp3 | Self::BbqHttp2 | Self::BbqPlain => settings.bbq.clone(),
            Self::Redis | Self::RedisTls => settings.servers.join("bin/redis-server"),
            // The script in `bin` changes the working directory first.
            Self::Rabbitmq => settings.servers.join("lib/rabbitmq/sbin/rabbitmq-server"),
            Self::Postgres => settings.servers.join("bin/postgres"),
        };
        ensure!(program.is_file(), "{} is missing; `make bench-peers` provides it", program.display());
        Ok(std::path::absolute(program)?)
    }

    /// The version of its server program.
    pub fn version(self, settings: &Settings) -> Result<String> {
        let package = match self {
            Self::Redis | Self::RedisTls => "redis-server=",
            Self::Rabbitmq => "rabbitmq-server=",
            Self::Postgres => "postgresql=",
            Self::BbqHttp3 | Self::BbqHttp2 | Self::BbqPlain => {
                let output = Command::new(self.program(settings)?).arg("--version").output()?;
                let line = String::from_utf8(output.stdout)?;
                return Ok(line.split_whitespace().nth(1).context("bbq prints no version")?.to_owned());
            }
        };
        let version = PACKAGES.lines().find_map(|line| line.strip_prefix(package));
        Ok(version.context("servers.txt does not list the package")?.to_owned())
    }
}
