//! The interactive screen that `bbq queue watch` shows on a terminal.
//!
//! [`screen`] holds the state and handles keys and updates without I/O. [`source`] makes the calls to the
//! server, and [`draw`] renders. This file has the event loop that connects them.

mod draw;
mod screen;
mod source;

use std::time::Duration;

use anyhow::{Context as _, Result};
use bbq_client::Client;
use crossterm::event::{Event, EventStream, KeyEventKind};
use futures_util::StreamExt as _;
use ratatui::DefaultTerminal;
use screen::{Effect, Screen};
use source::UpdateSource;
use tokio_util::sync::CancellationToken;

/// Shows one queue, or the list of queues with `prefix`, until the user quits.
pub(super) async fn run(
    client: &Client,
    (prefix, queue): (&str, Option<&str>),
    interval: Duration,
    stop: &CancellationToken,
) -> Result<()> {
    let source = UpdateSource::new(client, prefix, interval);
    let mut terminal =
        ratatui::try_init().context("cannot initialize the terminal; --count 1 prints a table")?;
    let outcome = run_event_loop(&mut terminal, Screen::new(queue), source, stop).await;
    ratatui::restore();
    outcome
}

async fn run_event_loop(
    terminal: &mut DefaultTerminal,
    mut screen: Screen,
    mut source: UpdateSource,
    stop: &CancellationToken,
) -> Result<()> {
    let mut keys = EventStream::new();
    source.set_selection(screen.selection());
    loop {
        terminal.draw(|frame| draw::draw_screen(frame, &screen))?;
        let effect = tokio::select! {
            () = stop.cancelled() => Effect::Quit,
            key = keys.next() => match key {
                Some(Ok(Event::Key(key))) if key.kind == KeyEventKind::Press => screen.on_key(key),
                Some(Ok(_)) => Effect::Nothing,
                Some(Err(error)) => return Err(error).context("cannot read from the terminal"),
                None => Effect::Quit,
            },
            update = source.next() => screen.on_update(update),
        };
        match effect {
            Effect::Nothing => {}
            Effect::Quit => return Ok(()),
            Effect::Reload => source.set_selection(screen.selection()),
            Effect::Explain(queue, sequence) => source.explain(queue, sequence),
            Effect::Perform(action) => source.perform(action),
        }
    }
}
