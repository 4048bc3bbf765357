//! The `XCFGSET` settings of a stream: retention and idempotent producers.

use quorate_memory::footprint;

use super::idempotency::{IdempotencyIndex, IdempotencyRecord};
use super::{Stream, StreamId, Trim, TrimTo};

/// The settings of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Config {
    /// `MAXLEN`: the approximate number of entries to keep, or 0 for no limit.
    pub max_len: u64,
    /// `MAXAGE`: how long entries are kept, in milliseconds, or 0 for no limit.
    pub max_age_ms: u64,
    /// `IDMP-DURATION`: how long idempotency IDs are kept, in seconds.
    pub idmp_duration_s: u64,
    /// `IDMP-MAXSIZE`: how many idempotency IDs are kept per producer.
    pub idmp_max_size: u64,
}

impl Default for Config {
    fn default() -> Self {
        Self { max_len: 0, max_age_ms: 0, idmp_duration_s: 100, idmp_max_size: 100 }
    }
}

/// The state that few streams have: settings and idempotency IDs.
#[derive(Clone, Debug, Default)]
pub struct Extra {
    /// The `XCFGSET` settings.
    pub config: Config,
    /// The recent idempotency IDs of producers.
    pub idempotency: IdempotencyIndex,
}

impl Extra {
    /// Idempotency IDs of entries older than this have expired.
    fn oldest_ms(&self, now_ms: u64) -> u64 {
        (now_ms + 1).saturating_sub(self.config.idmp_duration_s * 1000)
    }
}

impl Stream {
    /// The settings and idempotency IDs, if the stream has any.
    #[must_use]
    pub fn extra(&self) -> Option<&Extra> {
        self.extra.as_deref()
    }

    /// Mutable access to the settings and idempotency IDs, which are created on first use.
    pub fn extra_mut(&mut self) -> &mut Extra {
        self.extra.get_or_insert_default()
    }

    /// The entry that a producer added with this idempotency ID, unless the record has expired.
    #[must_use]
    pub fn find_idempotent_entry(
        &self,
        producer: &[u8],
        idempotency_id: &[u8],
        now_ms: u64,
    ) -> Option<StreamId> {
        let extra = self.extra()?;
        extra.idempotency.find(producer, idempotency_id).filter(|id| id.ms >= extra.oldest_ms(now_ms))
    }

    /// Whether `XCFGSET` has set `MAXLEN` or `MAXAGE`. No version of Redis has these settings.
    #[must_use]
    pub fn has_retention(&self) -> bool {
        self.extra().is_some_and(|extra| extra.config.max_len > 0 || extra.config.max_age_ms > 0)
    }

    /// Whether the stream has `IDMP` settings of its own, or still recognizes a retry of a producer at
    /// `now_ms`.
    #[must_use]
    pub fn has_producers(&self, now_ms: u64) -> bool {
        self.extra().is_some_and(|extra| {
            let newest = extra.idempotency.iter_from(extra.idempotency.len().saturating_sub(1)).next();
            Config { max_len: 0, max_age_ms: 0, ..extra.config } != Config::default()
                || newest.is_some_and(|record| record.id.ms >= extra.oldest_ms(now_ms))
        })
    }

    /// Sets the [last trimmed entry](Self::trimmed_id) of a restored stream.
    pub(crate) fn set_trimmed_id(&mut self, id: StreamId) {
        self.trimmed_id = id;
    }

    /// Records the idempotency ID of the entry just added, and drops expired records.
    pub fn record_idempotency_id(&mut self, record: IdempotencyRecord, now_ms: u64) {
        let extra = self.extra_mut();
        extra.idempotency.forget_before(extra.oldest_ms(now_ms));
        extra.idempotency.add(record, extra.config.idmp_max_size as usize);
    }

    /// Trims the stream approximately to `MAXLEN` and `MAXAGE`. Returns whether any entries were removed.
    pub fn apply_retention(&mut self, now_ms: u64) -> bool {
        let Some(config) = self.extra().map(|extra| extra.config) else { return false };
        let oldest = StreamId::new(now_ms.saturating_sub(config.max_age_ms), 0);
        let len = (config.max_len > 0).then_some(TrimTo::Len(config.max_len));
        let age = (config.max_age_ms > 0).then_some(TrimTo::MinId(oldest));
        let trims = len.into_iter().chain(age).map(|to| Trim { to, approximate: true, limit: 0 });
        trims.map(|trim| self.trim_and_record(&trim)).sum::<u64>() > 0
    }
}

footprint!(Extra: idempotency; config);
