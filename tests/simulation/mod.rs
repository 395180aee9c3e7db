//! A broker with its engine and its store in one thread, over a simulated clock, disk and schedule.

pub mod clients;
mod clocks;
pub mod cuts;
mod entries;
mod leases;
mod life;
mod link;
pub mod members;
pub mod platter;
pub mod replicas;
pub mod schedule;
mod seeds;
mod trouble;
mod unchecked;
pub mod world;
