//! What XCFGSET says of a stream, and what follows from it.

use super::{
    Stream, StreamId, Trim, TrimTo,
    made::{Made, Numbered},
};

/// How a stream is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Config {
    /// About so many entries stay; 0: all.
    pub most: u64,
    /// They stay for so long, in milliseconds; 0: for ever.
    pub age_ms: u64,
    /// The numbers of producers are remembered for so many seconds,
    pub number_seconds: u64,
    /// and so many of each.
    pub numbers: u64,
}

impl Default for Config {
    fn default() -> Self {
        Self { most: 0, age_ms: 0, number_seconds: 100, numbers: 100 }
    }
}

/// What few streams have.
#[derive(Clone, Debug, Default)]
pub struct Extra {
    /// See [`Config`].
    pub config: Config,
    /// What producers have numbered.
    pub made: Made,
}

impl Extra {
    /// What is older is not remembered.
    fn oldest_ms(&self, now_ms: u64) -> u64 {
        (now_ms + 1).saturating_sub(self.config.number_seconds * 1000)
    }
}

impl Stream {
    /// What few streams have.
    #[must_use]
    pub fn extra(&self) -> Option<&Extra> {
        self.extra.as_deref()
    }

    /// The same, to be changed.
    pub fn extra_mut(&mut self) -> &mut Extra {
        self.extra.get_or_insert_default()
    }

    /// The entry that a producer has numbered so, as far as that is remembered.
    #[must_use]
    pub fn numbered(&self, producer: &[u8], number: &[u8], now_ms: u64) -> Option<StreamId> {
        let extra = self.extra()?;
        extra.made.find(producer, number).filter(|id| id.ms >= extra.oldest_ms(now_ms))
    }

    /// Whether `XCFGSET` has set `MAXLEN` or `MAXAGE`. No version of Redis has these settings.
    #[must_use]
    pub fn has_retention(&self) -> bool {
        self.extra().is_some_and(|extra| extra.config.most > 0 || extra.config.age_ms > 0)
    }

    /// Whether the stream has `IDMP` settings of its own, or still recognizes a retry of a producer at `now_ms`.
    #[must_use]
    pub fn has_producers(&self, now_ms: u64) -> bool {
        self.extra().is_some_and(|extra| {
            let newest = extra.made.from(extra.made.len().saturating_sub(1)).next();
            Config { most: 0, age_ms: 0, ..extra.config } != Config::default()
                || newest.is_some_and(|numbered| numbered.id.ms >= extra.oldest_ms(now_ms))
        })
    }

    /// Sets the [last trimmed entry](Self::trimmed_id) of a restored stream.
    pub(crate) fn set_trimmed_id(&mut self, id: StreamId) {
        self.trimmed_id = id;
    }

    /// Remembers the number of the last entry.
    pub fn number(&mut self, numbered: Numbered, now_ms: u64) {
        let extra = self.extra_mut();
        extra.made.forget_before(extra.oldest_ms(now_ms));
        extra.made.add(numbered, extra.config.numbers as usize);
    }

    /// Takes entries away that are not to stay. Whether there were any.
    pub fn keep_to_config(&mut self, now_ms: u64) -> bool {
        let Some(config) = self.extra().map(|extra| extra.config) else { return false };
        let oldest = StreamId::new(now_ms.saturating_sub(config.age_ms), 0);
        let len = (config.most > 0).then_some(TrimTo::Len(config.most));
        let age = (config.age_ms > 0).then_some(TrimTo::MinId(oldest));
        let trims = len.into_iter().chain(age).map(|to| Trim { to, approximate: true, limit: 0 });
        trims.map(|trim| self.trim_and_note(&trim)).sum::<u64>() > 0
    }
}
