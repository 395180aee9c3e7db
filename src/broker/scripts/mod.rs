//! The engine's required behavior, as scripts. [`script`] defines their language.

mod by_key;
mod choosing;
mod credit;
mod delays;
mod fifo;
mod life;
mod limits;
mod lives;
mod names;
mod parts;
mod producers;
mod queues;
mod receipts;
mod restarts;
mod retries;
mod script;
mod sessions;
mod settings_in_use;
mod shadow;
mod sub_queues;
mod topics;
mod transactions;
mod words;
