//! The systems under test: their names, executables and versions.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use clap::ValueEnum;

use crate::program;
use crate::settings::{Nodes, Settings};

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
    NatsAlways,
    NatsDefault,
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
            Self::NatsAlways => "NATS JetStream, sync always",
            Self::NatsDefault => "NATS JetStream, no fsync",
        }
    }

    /// Whether this is the baseline for the ratios.
    pub fn is_bbq(self) -> bool {
        matches!(self, Self::BbqHttp3 | Self::BbqHttp2 | Self::BbqPlain)
    }

    /// Whether it is measured with this many nodes. A cluster must fsync on a majority before it confirms.
    pub fn runs_with(self, nodes: Nodes) -> bool {
        nodes == Nodes::One || self.is_bbq() || matches!(self, Self::Rabbitmq | Self::NatsAlways)
    }

    /// Its server program.
    pub fn program(self, settings: &Settings) -> Result<PathBuf> {
        match self {
            Self::BbqHttp3 | Self::BbqHttp2 | Self::BbqPlain => {
                let program = std::path::absolute(&settings.bbq)?;
                let built = program.is_file().then_some(program);
                built.with_context(|| format!("{} is not there; `make release`", settings.bbq.display()))
            }
            Self::Redis | Self::RedisTls => program::find("redis-server", "", "redis-server"),
            Self::Rabbitmq => program::find(
                "rabbitmq-server",
                "/usr/lib/rabbitmq/lib/rabbitmq_server-*/sbin",
                "rabbitmq-server",
            ),
            Self::Postgres => program::find("postgres", "/usr/lib/postgresql/*/bin", "postgresql"),
            Self::NatsAlways | Self::NatsDefault => match &settings.nats_server {
                Some(program) if program.is_file() => Ok(program.clone()),
                Some(program) => bail!("{} is not there; it is built with Go 1.26", program.display()),
                None => program::find("nats-server", "", "nats-server"),
            },
        }
    }

    /// The version of its executable, if that is installed.
    pub fn version(self, settings: &Settings) -> Result<String> {
        let program = self.program(settings)?;
        match self {
            // Asking RabbitMQ would start a second Erlang node, but its directory name contains the version.
            Self::Rabbitmq => {
                let real = program_home(&program)?.to_string_lossy().into_owned();
                program::number(&real).context("the directory of rabbitmq-server names no version")
            }
            Self::BbqHttp3
            | Self::BbqHttp2
            | Self::BbqPlain
            | Self::Redis
            | Self::RedisTls
            | Self::Postgres
            | Self::NatsAlways
            | Self::NatsDefault => program::version(&program, "--version"),
        }
    }
}

/// RabbitMQ's own script. The one that Debian puts on the PATH changes the user and the directory first.
pub fn program_home(program: &Path) -> Result<PathBuf> {
    if !program.starts_with("/usr/sbin") {
        return Ok(program.canonicalize()?);
    }
    Ok(Path::new("/usr/lib/rabbitmq/bin/rabbitmq-server").canonicalize()?)
}
