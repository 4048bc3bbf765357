//! Tells the host on the first thread what was recorded on another core, call by call. Messages and invalidations of the entry follow
//! when the keyspace is back, so a connection gets everything in the order of one core (R42).

use quorate_keyspace::{Host, Keyspace, Metered, Reply};

use crate::line;
use crate::replica::Lap;
use crate::replica::apply::Origin;

use super::record::{Back, Event, Tape, Text};

/// Replays `tapes` to their end. `stand_in` is an empty keyspace: an entry whose host has to look at the state is not lent.
pub(super) fn replay(
    tapes: &mut dyn Iterator<Item = Tape>,
    host: &mut Origin<'_>,
    stand_in: &Keyspace,
) -> Box<Back> {
    let mut player = Player { tapes, tape: Tape::default(), played: 0, on_lap: host.on_lap };
    loop {
        match player.next() {
            Event::Before { n, releases } => {
                host.before(n, stand_in);
                host.releases = releases;
            }
            Event::Reply(n) => host.reply(n, &mut |reply| _ = player.write(reply)),
            Event::Waiter(waiter) => host.answer_waiter(waiter, &mut |reply| player.write(reply)),
            Event::Host(call) => call(host),
            Event::Applied(back) => return back,
            _ => unreachable!("it belongs into a reply"),
        }
    }
}

struct Player<'a> {
    tapes: &'a mut dyn Iterator<Item = Tape>,
    tape: Tape,
    /// How many of its bytes.
    played: usize,
    on_lap: &'a dyn Fn(Lap),
}

impl Player<'_> {
    /// Waits for the other core if it has to.
    fn next(&mut self) -> Event {
        if self.tape.events.is_empty() {
            (self.tape, self.played) = (self.tapes.next().expect("the other core has not panicked"), 0);
            (self.on_lap)(Lap::Resumed);
        }
        self.tape.events.pop_front().expect("no tape is empty")
    }

    /// The next command line, and `more` bytes behind it.
    fn line(&mut self, more: usize) -> (usize, line::Args<'_>, &[u8]) {
        let (db, args, rest) = line::take(&self.tape.bytes[self.played..]);
        self.played = self.tape.bytes.len() - rest.len() + more;
        (db, args, &rest[..more])
    }

    /// Plays one reply. False: its command waits on.
    fn write(&mut self, reply: &mut Reply<'_>) -> bool {
        let meter = reply.meter();
        loop {
            match self.next() {
                Event::Called(command) => {
                    let (db, args, _) = self.line(0);
                    let Some(meter) = meter else { continue };
                    meter.called(db, command, &args);
                }
                Event::Reads(command, at) => {
                    let (_, args, _) = self.line(0);
                    let Some(meter) = meter else { continue };
                    meter.reads(command, &args, at);
                }
                Event::Ended { command, place, took_ns, sleep_ms, error_len } => {
                    let (_, args, error) = self.line(error_len.unwrap_or(0));
                    let Some(meter) = meter else { continue };
                    let (begun, error) = (meter.begin().saturating_sub(took_ns), error_len.map(|_| error));
                    meter.end(&Metered { begun, command, args: &args, place, error, sleep_ms });
                }
                Event::Meter(call) => meter.map_or((), call),
                Event::Written { text, is_answer } => {
                    match text {
                        Text::Copied(len) => {
                            reply.raw(&self.tape.bytes[self.played..][..len]);
                            self.played += len;
                        }
                        Text::Own(bytes) => reply.raw(&bytes),
                        Text::Over => reply.set_over(),
                    }
                    return is_answer;
                }
                _ => unreachable!("it does not belong into a reply"),
            }
        }
    }
}
