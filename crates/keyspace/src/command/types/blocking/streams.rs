//! XREAD and XREADGROUP with BLOCK.

use quorate_data::number::parse_i64;

use super::Outcome;
use crate::command::invoke::context::{WriteCtx, check_blocking_size};
use crate::command::reply::Reply;
use crate::command::types::streams::read::{From, ReadArgs, read, read_in_group};
use crate::state::patterns::blocked_clients::{BlockRequest, BlockedOn, Claim};

/// Whether an XREAD or XREADGROUP has the BLOCK option. A group or consumer may be named like an option.
pub(crate) fn has_block_option(args: &[&[u8]]) -> bool {
    let mut options = args.iter().skip(1);
    while let Some(option) = options.next() {
        if option.eq_ignore_ascii_case(b"block") {
            return true;
        }
        if option.eq_ignore_ascii_case(b"streams") {
            return false;
        }
        if option.eq_ignore_ascii_case(b"group") {
            // Skip the names of the group and the consumer.
            options.nth(1);
        }
    }
    false
}

/// The consumer group of an XREADGROUP.
pub(crate) fn group_of<A: AsRef<[u8]>>(args: &[A]) -> Option<&[u8]> {
    let mut options = args.iter().map(AsRef::as_ref).skip(1);
    options.find(|option| option.eq_ignore_ascii_case(b"group"))?;
    options.next()
}

/// The group and the minimum idle time in milliseconds of an XREADGROUP with CLAIM.
pub(crate) fn claim_of<A: AsRef<[u8]>>(args: &[A]) -> Option<Claim> {
    let mut options = args.iter().map(AsRef::as_ref).skip(1);
    let (mut group, mut ms) = (None, None);
    while let Some(option) = options.next() {
        match option.to_ascii_lowercase().as_slice() {
            b"streams" => break,
            b"claim" => ms = options.next(),
            b"block" | b"count" => drop(options.next()),
            b"group" => {
                group = options.next();
                options.next();
            }
            _ => {}
        }
    }
    Some((group?.into(), u64::try_from(parse_i64(ms?)?).ok()?))
}

/// `XREAD [COUNT count] BLOCK milliseconds STREAMS key [key ...] id [id ...]`
pub(crate) fn xread(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let args = ReadArgs::parse(ctx.args, false, ctx.time_ms(), ctx)?;
    match args.block_ms {
        Some(timeout_ms) if ctx.may_block() && !args.is_ready(ctx) => {
            let wait = wait(ctx.args, &args, BlockedOn::Stream, timeout_ms);
            ctx.block(wait)
        }
        _ => {
            reply.measured_write(|reply| read(&*ctx, &args, reply));
            Ok(())
        }
    }
}

/// `XREADGROUP GROUP group consumer [COUNT count] [BLOCK milliseconds] [NOACK] STREAMS key [key ...] id [id
/// ...]`
pub(crate) fn xreadgroup(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let args = ReadArgs::parse(ctx.args, true, ctx.time_ms(), ctx)?;
    let waits = args.block_ms.filter(|_| ctx.may_block() && !args.is_ready(ctx));
    if waits.is_some() {
        check_blocking_size(ctx.args)?;
    }
    let mark = reply.mark();
    // This creates the consumer even if it receives nothing.
    read_in_group(ctx, &args, reply)?;
    if let Some(timeout_ms) = waits {
        reply.rollback(mark);
        let wait = wait(ctx.args, &args, BlockedOn::Group, timeout_ms);
        return ctx.block(wait);
    }
    Ok(())
}

/// Describes how the read blocks. `$` and `+` are replaced by the ids that they mean now, because the command
/// is executed again later.
fn wait(line: &[&[u8]], args: &ReadArgs<'_>, kind: BlockedOn, timeout_ms: u64) -> BlockRequest {
    let ids = line.len() - args.from.len();
    let keys = ids - args.keys.len()..ids;
    let mut line: Vec<Vec<u8>> = line.iter().map(|arg| arg.to_vec()).collect();
    for (id, from) in line[ids..].iter_mut().zip(&args.from) {
        if let (b"$" | b"+", From::After(last)) = (&id[..], from) {
            *id = last.to_string().into_bytes();
        }
    }
    let claim = claim_of(&line);
    BlockRequest { kind, keys, timeout_ms, args: Some(line), claim }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_is_found_among_the_options_only() {
        let asks = |line: &str| has_block_option(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
        assert!(asks("xread block 0 streams s $"));
        assert!(asks("XREAD COUNT 1 BLOCK 0 STREAMS s $"));
        assert!(!asks("xread streams block 0"));
        assert!(asks("xreadgroup group streams streams block 0 streams s >"));
        assert!(asks("xreadgroup count 1 GROUP g c BLOCK 0 streams s >"));
        assert!(!asks("xreadgroup group block block count 1 streams block >"));
        assert!(!asks("xreadgroup group"));
    }

    #[test]
    fn claims_are_found_among_the_options_only() {
        let claim = |line: &str| claim_of(&line.split(' ').collect::<Vec<_>>()).map(|(_, ms)| ms);
        assert_eq!(claim("xreadgroup GROUP claim 5 BLOCK 0 CLAIM 100 streams s >"), Some(100));
        assert_eq!(claim("ONCE 7 1 xreadgroup CLAIM 9 GROUP g c BLOCK 0 streams claim 5"), Some(9));
        assert_eq!(claim("xreadgroup GROUP claim 5 BLOCK 0 streams claim 7"), None);
    }

    #[test]
    fn the_group_is_found_wherever_it_stands() {
        let group = |line: &str| {
            let args: Vec<_> = line.split(' ').collect();
            group_of(&args).map(|name| String::from_utf8_lossy(name).into_owned())
        };
        assert_eq!(group("xreadgroup GROUP block c BLOCK 0 streams s >").as_deref(), Some("block"));
        assert_eq!(group("xreadgroup count 1 block 0 group g c streams s >").as_deref(), Some("g"));
        assert_eq!(group("xread block 0 streams s $"), None);
    }
}
