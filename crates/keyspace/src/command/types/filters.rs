//! What the commands on Bloom and cuckoo filters share.

use std::borrow::Cow;

use quorate_data::error::CommandError;
use quorate_data::types::bloom;
use quorate_data::types::filter::{Budget, ChunkError, Filter, Header};
use quorate_data::value::Value;

use crate::command::invoke::context::{ReadCtx, WriteCtx};
use crate::command::reply::Reply;
use crate::state::keyspace::Expiry;
use crate::state::observers::events::NotifyFlags;

pub(super) type Outcome<T = ()> = Result<T, CommandError>;

pub(super) const CAPACITY_MAX: i64 = 1 << 30;
pub(super) const EXPANSION_MAX: i64 = 1 << 15;
/// Up to this size, `maxmemory` treats a filter like any other value.
const SMALL_BYTES_MAX: usize = 1 << 20;

pub(super) const NOT_FOUND: CommandError = CommandError::fixed("ERR not found");
pub(super) const EXISTS: CommandError = CommandError::fixed("ERR item exists");
pub(super) const BAD_CAPACITY: CommandError = CommandError::fixed("Bad capacity");
pub(super) const UNKNOWN_ARGUMENT: CommandError = CommandError::fixed("Unknown argument received");

/// The budget of a write. Apply cannot know the free memory, but a filter that exceeds `maxmemory` by itself
/// can never fit.
pub(super) fn budget(ctx: &WriteCtx<'_>) -> Budget {
    // The filter is charged after it has grown, so one command may add only half of the limit.
    let bytes = filter_bytes(ctx).saturating_add(ctx.limits().bytes / 2);
    let budget = Budget::new(ctx.args.len()).within_request(usize::try_from(bytes).unwrap_or(usize::MAX));
    match (budget, ctx.keyspace.settings.maxmemory) {
        (budget, 0) => budget,
        (budget, maxmemory) => budget.with_memory(maxmemory.max(SMALL_BYTES_MAX)),
    }
}

/// Creates an empty filter at the command's key, which must not exist.
pub(super) fn create<H: Header>(
    ctx: &mut WriteCtx<'_>,
    reply: &mut Reply<'_>,
    event: &'static str,
    header: H,
) -> Outcome {
    if let Some(value) = ctx.get(ctx.arg(1)) {
        return H::filter(value).and(Err(EXISTS));
    }
    let mut budget = budget(ctx);
    store(ctx, event, Filter::zeroed(header, &mut budget)?);
    reply.set_work(budget.spent());
    Ok(())
}

fn store<H: Header>(ctx: &mut WriteCtx<'_>, event: &'static str, filter: Filter<H>) {
    let key = ctx.arg(1);
    ctx.keyspace.charge_bytes(filter.byte_len() as u64, 0);
    ctx.set(key, H::wrap(filter), Expiry::Clear);
    ctx.notify(NotifyFlags::MODULE, event, key);
}

/// Changes the filter at the command's key. The caller has checked that it exists.
pub(super) fn change<H: Header>(
    ctx: &mut WriteCtx<'_>,
    event: &'static str,
    change: impl FnOnce(&mut Filter<H>),
) {
    let key = ctx.arg(1);
    let filter = ctx.modify(key).and_then(|value| H::filter_mut(value).ok()).expect("the key holds a filter");
    let old_bytes = filter.byte_len();
    change(filter);

    let added = filter.byte_len().saturating_sub(old_bytes);
    ctx.keyspace.charge_bytes(added as u64, 0);
    ctx.notify(NotifyFlags::MODULE, event, key);
}

/// A command that adds items. `S` is the type of the filter's settings.
pub(super) struct Add<'a, 'b, S> {
    pub(super) name: &'static str,
    /// For a missing key. `None` stands for NOCREATE.
    pub(super) settings: Option<S>,
    pub(super) items: &'a [&'b [u8]],
    pub(super) replies_with_array: bool,
}

impl<'a, S: Default> Add<'a, 'a, S> {
    /// A command that has only a key and an item.
    pub(super) fn plain(ctx: &WriteCtx<'a>, name: &'static str) -> Self {
        Self { name, settings: Some(S::default()), items: &ctx.args[2..], replies_with_array: false }
    }
}

impl<S> Add<'_, '_, S> {
    /// Adds the items. As in Redis, the error of a full Bloom filter ends an array. Any other error fails the
    /// whole command, so the result of a successful one does not depend on `maxmemory`. The key is touched
    /// only if the filter changes.
    ///
    /// `plan` replies for an item, unless it fails, and returns the insertion if there is one.
    pub(super) fn run<H: Header, I>(
        self,
        ctx: &mut WriteCtx<'_>,
        reply: &mut Reply<'_>,
        header: impl FnOnce(S) -> Outcome<H>,
        plan: impl Fn(&Filter<H>, &[u8], &mut Budget, &mut Reply<'_>) -> Outcome<Option<I>>,
        insert: impl Fn(&mut Filter<H>, I),
    ) -> Outcome {
        let (old, mut budget) = (ctx.get(ctx.arg(1)).map(H::filter).transpose()?, budget(ctx));
        let plan = |filter: &Filter<H>, item: &[u8], budget: &mut Budget, reply: &mut Reply<'_>| {
            let planned = plan(filter, item, budget, reply);
            reply.set_work(budget.spent());
            planned
        };
        let mut filter = match old {
            Some(filter) if !self.replies_with_array => {
                if let Some(insertion) = plan(filter, self.items[0], &mut budget, reply)? {
                    change(ctx, self.name, |filter| insert(filter, insertion));
                }
                return Ok(());
            }
            Some(filter) => Cow::Borrowed(filter),
            None => Cow::Owned(Filter::zeroed(header(self.settings.ok_or(NOT_FOUND)?)?, &mut budget)?),
        };
        let (array, mut items) = (reply.open(), self.items.iter());
        for item in items.by_ref() {
            budget.check_work()?;
            match plan(&filter, item, &mut budget, reply) {
                Ok(Some(insertion)) => insert(filter.to_mut(), insertion),
                Ok(None) => {}
                Err(error) if error == bloom::FULL => {
                    reply.error(&error);
                    break;
                }
                Err(error) => return Err(error),
            }
        }
        if self.replies_with_array {
            reply.close_array(array, self.items.len() - items.len());
        }
        match filter {
            Cow::Owned(new) if old.is_some() => change(ctx, self.name, |filter| *filter = new),
            Cow::Owned(new) => store(ctx, self.name, new),
            Cow::Borrowed(_) => {}
        }
        Ok(())
    }
}

/// Replies with a boolean for each argument after the key.
pub(super) fn test_items<H: Header>(
    ctx: &ReadCtx<'_>,
    reply: &mut Reply<'_>,
    contains: impl Fn(&Filter<H>, &[u8], &mut Budget) -> bool,
) -> Outcome {
    let (filter, mut budget) = (ctx.get(ctx.arg(1)).map(H::filter).transpose()?, Budget::new(ctx.args.len()));
    for item in &ctx.args[2..] {
        budget.check_work()?;
        reply.boolean(filter.is_some_and(|filter| contains(filter, item, &mut budget)));
        reply.set_work(budget.spent());
    }
    Ok(())
}

/// Writes the command's third argument, a chunk other than the header, into the filter at its key.
pub(super) fn load_chunk<H: Header>(
    ctx: &mut WriteCtx<'_>,
    event: &'static str,
    cursor: i64,
    describe: impl FnOnce(ChunkError) -> CommandError,
) -> Outcome {
    let (filter, bytes) = (H::filter(ctx.get(ctx.arg(1)).ok_or(NOT_FOUND)?)?, ctx.arg(3));
    let start = filter.locate_chunk(cursor.max(0) as usize, bytes.len()).map_err(describe)?;
    change::<H>(ctx, event, |filter| filter.load_chunk(start, bytes));
    Ok(())
}

/// The size of the filter of the first key.
fn filter_bytes(ctx: &WriteCtx<'_>) -> u64 {
    let filter = ctx.peek(ctx.arg(1)).filter(|value| matches!(value, Value::Bloom(_) | Value::Cuckoo(_)));
    filter.map_or(0, |filter| filter.size().bytes)
}
