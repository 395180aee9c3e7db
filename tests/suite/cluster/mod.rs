//! Clusters of real server processes.

mod certificates;
mod consistency;
mod damage;
mod flow_control;
mod forming;
mod handover;
mod membership;
mod quotas;
mod readiness;
mod scrub;
mod silence;
mod tokens;
mod trust;
