//! The screen of `bbq queue watch`: what people see on a terminal, live, and what they can do there.
//!
//! [`screen`] decides what a key or a report means, and waits for nothing. [`source`] asks the server. [`draw`] draws.

mod draw;
mod screen;
mod source;
mod told;

use std::time::Duration;

use anyhow::{Context as _, Result};
use bbq_client::Client;
use crossterm::event::{Event, EventStream, KeyEventKind};
use futures_util::StreamExt as _;
use ratatui::DefaultTerminal;
use screen::{Act, Screen};
use source::ScreenSource;
use tokio_util::sync::CancellationToken;

/// Shows all queues, or those with a prefix, or one of them, until the user has seen enough.
pub(super) async fn run(
    client: &Client,
    (prefix, queue): (&str, Option<&str>),
    interval: Duration,
    stop: &CancellationToken,
) -> Result<()> {
    let source = ScreenSource::new(client, prefix, interval);
    let mut terminal =
        ratatui::try_init().context("the terminal can't be drawn on; --count 1 prints a table")?;
    let outcome = show(&mut terminal, Screen::new(queue), source, stop).await;
    ratatui::restore();
    outcome
}

async fn show(
    terminal: &mut DefaultTerminal,
    mut screen: Screen,
    mut source: ScreenSource,
    stop: &CancellationToken,
) -> Result<()> {
    let mut keys = EventStream::new();
    source.look(screen.looks_at());
    loop {
        terminal.draw(|frame| draw::screen(frame, &screen))?;
        let act = tokio::select! {
            () = stop.cancelled() => Act::Quit,
            key = keys.next() => match key {
                Some(Ok(Event::Key(key))) if key.kind == KeyEventKind::Press => screen.on_key(key),
                Some(Ok(_)) => Act::Nothing,
                Some(Err(error)) => return Err(error).context("the terminal can't be read"),
                None => Act::Quit,
            },
            told = source.next() => screen.on_told(told),
        };
        match act {
            Act::Nothing => {}
            Act::Quit => return Ok(()),
            Act::Look => source.look(screen.looks_at()),
            Act::Explain(queue, sequence) => source.explain(queue, sequence),
            Act::Do(deed) => source.carry_out(deed),
        }
    }
}
