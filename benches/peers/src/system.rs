//! The systems under test, and their numbers of nodes.

use clap::ValueEnum;

/// A system under test.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum System {
    BbqPlain,
    Redis,
    BbqHttp2,
    BbqHttp3,
    RedisTls,
    Nats,
    NatsDefault,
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
            Self::Nats => "NATS JetStream",
            Self::NatsDefault => "NATS JetStream, not durable",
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
}

/// How many nodes a system has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Nodes {
    /// A standalone server.
    #[value(name = "1")]
    One,
    /// A cluster in which each node has every message.
    #[value(name = "3")]
    Three,
}

impl Nodes {
    /// The number of nodes.
    pub fn count(self) -> u16 {
        match self {
            Self::One => 1,
            Self::Three => 3,
        }
    }
}
