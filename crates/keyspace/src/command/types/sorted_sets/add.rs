//! Adding members and changing scores.

use quorate_data::encodings::EncodingRules;
use quorate_data::error::CommandError;
use quorate_data::number::parse_f64;
use quorate_data::types::sorted_set::SortedSet;
use smallvec::SmallVec;

use super::Outcome;
use crate::command::invoke::context::WriteCtx;
use crate::command::reply::Reply;
use crate::state::keyspace::Expiry;
use crate::state::observers::events::NotifyFlags;

/// `ZADD key [NX | XX] [GT | LT] [CH] [INCR] score member [score member ...]`
pub(crate) fn zadd(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let args = ctx.args;
    add(ctx, reply, args, false)
}

/// `ZINCRBY key increment member`. As in Redis it is ZADD with INCR, and even parses ZADD's options.
pub(crate) fn zincrby(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let args = ctx.args;
    add(ctx, reply, args, true)
}

/// The options of ZADD.
#[derive(Clone, Copy, Debug, Default)]
struct Options {
    nx: bool,
    xx: bool,
    gt: bool,
    lt: bool,
    ch: bool,
    incr: bool,
}

/// The effect on one member.
enum Decision {
    /// An option prevents the change.
    Skipped,
    /// It already has this score.
    Same(f64),
    /// It gets this score.
    New(f64),
}

impl Options {
    /// Parses the leading options, and also returns the index of the first score.
    fn parse(args: &[&[u8]]) -> (Self, usize) {
        let mut options = Self::default();
        for (i, arg) in args.iter().enumerate().skip(2) {
            let is = |word: &[u8]| arg.eq_ignore_ascii_case(word);
            if is(b"nx") {
                options.nx = true;
            } else if is(b"xx") {
                options.xx = true;
            } else if is(b"gt") {
                options.gt = true;
            } else if is(b"lt") {
                options.lt = true;
            } else if is(b"ch") {
                options.ch = true;
            } else if is(b"incr") {
                options.incr = true;
            } else {
                return (options, i);
            }
        }
        (options, args.len())
    }

    fn check(&self, pairs: usize) -> Outcome {
        const NX_XX: CommandError =
            CommandError::fixed("ERR XX and NX options at the same time are not compatible");
        const NX_GT_LT: CommandError =
            CommandError::fixed("ERR GT, LT, and/or NX options at the same time are not compatible");
        const INCR: CommandError =
            CommandError::fixed("ERR INCR option supports a single increment-element pair");
        if self.nx && self.xx {
            return Err(NX_XX);
        }
        if (self.nx && (self.gt || self.lt)) || (self.gt && self.lt) {
            return Err(NX_GT_LT);
        }
        if self.incr && pairs > 1 { Err(INCR) } else { Ok(()) }
    }

    fn decide(&self, old: Option<f64>, score: f64) -> Result<Decision, CommandError> {
        const NAN: CommandError = CommandError::fixed("ERR resulting score is not a number (NaN)");
        let Some(old) = old else {
            return Ok(if self.xx { Decision::Skipped } else { Decision::New(score) });
        };
        if self.nx {
            return Ok(Decision::Skipped);
        }
        let score = if self.incr { old + score } else { score };
        if score.is_nan() {
            return Err(NAN);
        }
        if (self.lt && score >= old) || (self.gt && score <= old) {
            return Ok(Decision::Skipped);
        }
        Ok(if score == old { Decision::Same(score) } else { Decision::New(score) })
    }
}

/// The combined effect on all members.
#[derive(Default)]
struct Summary {
    added: usize,
    updated: usize,
    /// The score of the last member that was not skipped.
    score: Option<f64>,
}

impl Summary {
    fn record(&mut self, old: Option<f64>, decision: &Decision) {
        match decision {
            Decision::Skipped => {}
            Decision::Same(score) => self.score = Some(*score),
            Decision::New(score) => {
                self.score = Some(*score);
                match old {
                    Some(_) => self.updated += 1,
                    None => self.added += 1,
                }
            }
        }
    }

    fn reply(&self, reply: &mut Reply<'_>, options: &Options) {
        if options.incr {
            super::reply_score(reply, self.score);
        } else {
            reply.count(if options.ch { self.added + self.updated } else { self.added });
        }
    }
}

/// Executes ZADD with these arguments. GEOADD builds its own.
pub(crate) fn add(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>, args: &[&[u8]], increment: bool) -> Outcome {
    let (mut options, first) = Options::parse(args);
    options.incr |= increment;
    let (pairs, rest) = args[first..].as_chunks::<2>();
    if pairs.is_empty() || !rest.is_empty() {
        return Err(CommandError::SYNTAX);
    }
    options.check(pairs.len())?;
    let scores: Option<SmallVec<f64, 4>> = pairs.iter().map(|[score, _]| parse_f64(score)).collect();
    let scores = scores.ok_or(CommandError::NOT_A_FLOAT)?;
    let all = || pairs.iter().zip(&scores).map(|([_, member], score)| (*member, *score));

    let (key, rules) = (args[1], ctx.rules());
    let mut summary = Summary::default();
    match ctx.get_sorted_set(key)? {
        None if options.xx => {}
        None => {
            let mut set = SortedSet::for_members(&rules, pairs.len(), pairs[0][1].len());
            for (member, score) in all() {
                put(&mut set, &options, &rules, member, score, &mut summary);
            }
            ctx.set(key, set, Expiry::Clear);
        }
        Some(set) => {
            // Only read the set until the first real change, so that a no-op does not count as a write.
            let mut unchanged = 0;
            for (member, score) in all() {
                let old = set.score(&rules, member);
                let decision = options.decide(old, score)?;
                if matches!(decision, Decision::New(_)) {
                    break;
                }
                summary.record(old, &decision);
                unchanged += 1;
            }
            if unchanged < pairs.len()
                && let Some(set) = ctx.modify_sorted_set(key)?
            {
                set.prepare_for(&rules, pairs.len());
                for (member, score) in all().skip(unchanged) {
                    put(set, &options, &rules, member, score, &mut summary);
                }
            }
        }
    }
    if summary.added + summary.updated > 0 {
        ctx.notify(NotifyFlags::SORTED_SET, if options.incr { "zincr" } else { "zadd" }, key);
    }
    summary.reply(reply, &options);
    Ok(())
}

/// Adds or updates one member. It cannot fail: only INCR can produce NaN, and its single member is checked
/// before anything changes.
fn put(
    set: &mut SortedSet,
    options: &Options,
    rules: &EncodingRules,
    member: &[u8],
    score: f64,
    summary: &mut Summary,
) {
    set.update(rules, member, |old| {
        let decision = options.decide(old, score).expect("a NaN score was rejected earlier");
        summary.record(old, &decision);
        match decision {
            Decision::New(score) => Some(score),
            Decision::Skipped | Decision::Same(_) => None,
        }
    });
}
