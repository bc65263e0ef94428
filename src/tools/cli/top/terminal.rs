//! Full-screen terminal handling for `top`: alternate screen, hidden cursor and raw key input.
//!
//! `Drop` restores the terminal on every exit path: a key press, signal, error or panic.

use std::io::{self, Write as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use crossterm::cursor::{Hide, MoveTo, Show};
use crossterm::event::{self, KeyCode, KeyEventKind, KeyModifiers};
use crossterm::terminal::{
    BeginSynchronizedUpdate, Clear, ClearType, EndSynchronizedUpdate, EnterAlternateScreen, LeaveAlternateScreen,
    disable_raw_mode, enable_raw_mode, size,
};
use crossterm::{execute, queue};
use tokio::sync::mpsc;

/// The interval at which the input thread checks whether it should stop.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The maximum number of queued terminal events. Further events, as from a held key, are dropped.
const EVENTS_MAX: usize = 16;
/// The columns and rows that are assumed if the terminal does not report its size.
const SIZE_DEFAULT: (u16, u16) = (80, 24);

/// A key press or resize to which `top` reacts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TerminalEvent {
    /// The user pressed q, Escape or Ctrl-C.
    Quit,
    /// The terminal was resized.
    Redraw,
}

/// A terminal in full-screen raw mode that is restored on drop.
pub(super) struct Terminal {
    out: io::Stdout,
    events: mpsc::Receiver<TerminalEvent>,
    stop: Arc<AtomicBool>,
    reader: Option<JoinHandle<()>>,
}

impl Terminal {
    /// Enables raw mode, switches to the alternate screen and starts the input thread.
    pub(super) fn enter() -> io::Result<Self> {
        enable_raw_mode()?;
        let (tx, events) = mpsc::channel(EVENTS_MAX);
        let stop = Arc::new(AtomicBool::new(false));
        let mut terminal = Self { out: io::stdout(), events, stop: stop.clone(), reader: None };
        execute!(terminal.out, EnterAlternateScreen, Hide)?;
        terminal.reader = Some(std::thread::Builder::new().name("keys".to_owned()).spawn(move || {
            // If input fails, a signal can still end the program.
            if let Err(error) = read_events(&tx, &stop) {
                tracing::debug!(%error, "failed to read terminal input");
            }
        })?);
        Ok(terminal)
    }

    /// Waits for the next terminal event. Never completes if the input thread has failed.
    pub(super) async fn next_event(&mut self) -> TerminalEvent {
        match self.events.recv().await {
            Some(event) => event,
            None => std::future::pending().await,
        }
    }

    /// Returns the usable columns and rows of the terminal.
    pub(super) fn size() -> (usize, usize) {
        let (columns, rows) = match size() {
            Ok((columns, rows)) if columns > 0 && rows > 0 => (columns, rows),
            Ok(_) | Err(_) => SIZE_DEFAULT,
        };
        // Leave the last column empty. The cursor does not advance past it, so clearing the rest of the line would
        // erase the last character.
        (usize::from(columns).saturating_sub(1), usize::from(rows))
    }

    /// Replaces the screen contents with the first `rows` of `lines`.
    pub(super) fn draw(&mut self, lines: &[String], rows: usize) -> io::Result<()> {
        let mut out = self.out.lock();
        queue!(out, BeginSynchronizedUpdate)?;
        for (row, line) in (0_u16..).zip(lines.iter().take(rows)) {
            queue!(out, MoveTo(0, row))?;
            out.write_all(crate::output::render(line.as_bytes()).as_bytes())?;
            queue!(out, Clear(ClearType::UntilNewLine))?;
            if usize::from(row) + 1 < rows {
                queue!(out, MoveTo(0, row + 1))?;
            }
        }
        queue!(out, Clear(ClearType::FromCursorDown), EndSynchronizedUpdate)?;
        out.flush()
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if self.reader.take().is_some_and(|reader| reader.join().is_err()) {
            tracing::debug!("the terminal input thread panicked");
        }
        let restored = execute!(self.out, Show, LeaveAlternateScreen).and(disable_raw_mode());
        if let Err(error) = restored {
            tracing::error!(%error, "failed to restore the terminal; run `reset`");
        }
    }
}

/// Forwards key and resize events to `tx` until `stop` is set.
fn read_events(tx: &mpsc::Sender<TerminalEvent>, stop: &AtomicBool) -> io::Result<()> {
    while !stop.load(Ordering::Relaxed) {
        if !event::poll(POLL_INTERVAL)? {
            continue;
        }
        // A full queue already holds an event that quits or redraws.
        if let Some(event) = translate_event(&event::read()?) {
            tx.try_send(event).unwrap_or_default();
        }
    }
    Ok(())
}

fn translate_event(event: &event::Event) -> Option<TerminalEvent> {
    match event {
        event::Event::Resize(..) => Some(TerminalEvent::Redraw),
        event::Event::Key(key) if key.kind == KeyEventKind::Press => {
            let control = key.modifiers.contains(KeyModifiers::CONTROL);
            match key.code {
                KeyCode::Char('c') if control => Some(TerminalEvent::Quit),
                KeyCode::Char('q' | 'Q') | KeyCode::Esc => Some(TerminalEvent::Quit),
                _ => None,
            }
        }
        _ => None,
    }
}
