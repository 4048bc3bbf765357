//! Matches phrases. It finds the documents that have all words, and then merges the positions of those words
//! in these documents.

use std::cmp::Reverse;
use std::collections::binary_heap::PeekMut;
use std::collections::{BTreeMap, BinaryHeap};

use roaring::RoaringBitmap;
use smallvec::SmallVec;

use super::dictionary::LOOKUP_UNITS;
use super::matching::Evaluation;
use super::occurrences::Cursor;
use super::words::WordPostings;
use crate::query::Phrase;

/// The parts of a phrase that a word matches, in ascending order.
type Parts = SmallVec<usize, 2>;
/// The distinct words of a phrase, by their field and their text.
type Vocabulary<'a> = BTreeMap<(usize, &'a [u8]), (WordPostings<'a>, Parts)>;

/// The occurrences of one word in one field.
struct Stream<'a> {
    field: usize,
    parts: Parts,
    cursor: Cursor<'a>,
}

/// The next occurrence of a stream. The order is that of the words in the documents.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Head {
    id: u32,
    field: usize,
    position: u64,
    stream: usize,
}

impl Stream<'_> {
    #[inline]
    fn head(&self, stream: usize) -> Option<Head> {
        self.cursor.current().map(|next| Head {
            id: next.id,
            field: self.field,
            position: next.position,
            stream,
        })
    }
}

impl<'a> Evaluation<'a> {
    pub(super) async fn phrase(self, phrase: &Phrase, within: &RoaringBitmap) -> RoaringBitmap {
        debug_assert!(
            phrase.spans_values || phrase.slop == 0,
            "only the gap separates the values of a field"
        );
        let mut vocabulary = Vocabulary::new();
        let mut words_by_part = Vec::new();
        for (part, terms) in phrase.parts.iter().enumerate() {
            let mut words = Vec::new();
            for term in terms {
                for word @ (field, text, postings) in self.words(term).await {
                    let (_, parts) =
                        vocabulary.entry((field, text.as_bytes())).or_insert((postings, Parts::new()));
                    if parts.last() != Some(&part) {
                        parts.push(part);
                        words.push(word);
                    }
                    self.budget.spend(LOOKUP_UNITS).await;
                }
            }
            words_by_part.push(words);
        }

        // The rarest part limits the work for the others.
        words_by_part
            .sort_by_cached_key(|words| words.iter().map(|(_, _, postings)| postings.len()).sum::<u64>());
        let mut candidates = None;
        for words in &words_by_part {
            candidates = Some(self.union(words, candidates.as_ref().unwrap_or(within)).await);
        }
        self.with_phrase(phrase, vocabulary, &candidates.unwrap_or_default()).await
    }

    /// The candidates in which the words have the positions that the phrase needs.
    async fn with_phrase(
        self,
        phrase: &Phrase,
        vocabulary: Vocabulary<'a>,
        candidates: &RoaringBitmap,
    ) -> RoaringBitmap {
        let Some(first) = candidates.min() else { return RoaringBitmap::new() };
        let mut streams = Vec::with_capacity(vocabulary.len());
        let mut heads = BinaryHeap::with_capacity(vocabulary.len());
        for ((field, _), (postings, parts)) in vocabulary {
            let stream = Stream { field, parts, cursor: postings.cursor(first) };
            heads.extend(stream.head(streams.len()).map(Reverse));
            streams.push(stream);
            self.budget.spend(Cursor::SEEK_UNITS).await;
        }

        let mut matcher = Matcher::new(self, phrase);
        let mut ids = RoaringBitmap::new();
        for id in candidates {
            matcher.start_document(id);
            while let Some(mut top) = heads.peek_mut().filter(|top| top.0.id <= id) {
                let Reverse(head) = *top;
                let stream = &mut streams[head.stream];
                let mut is_match = false;
                if head.id < id {
                    stream.cursor.seek(id);
                    matcher.units += Cursor::SEEK_UNITS;
                } else {
                    is_match = matcher.add_word(head, &stream.parts);
                    stream.cursor.advance();
                }

                match stream.head(head.stream) {
                    Some(next) => *top = Reverse(next),
                    None => _ = PeekMut::pop(top),
                }
                if is_match {
                    ids.insert(id);
                    break;
                }
                self.budget.spend(std::mem::take(&mut matcher.units)).await;
            }
            self.budget.spend(std::mem::take(&mut matcher.units)).await;
        }
        ids
    }
}

/// Looks for a phrase in the words of one document.
struct Matcher<'a> {
    evaluation: Evaluation<'a>,
    phrase: &'a Phrase,
    id: u32,
    /// The field of the last word.
    field: Option<usize>,
    /// The positions that the fields from that of the first word up to `field` take.
    offset: u64,
    /// For each part, its latest position. In an ordered phrase: the latest start of a match of the parts up
    /// to it.
    starts: Vec<Option<u64>>,
    /// The work that is not in the budget yet.
    units: usize,
}

impl<'a> Matcher<'a> {
    fn new(evaluation: Evaluation<'a>, phrase: &'a Phrase) -> Self {
        let starts = vec![None; phrase.parts.len()];
        Self { evaluation, phrase, id: 0, field: None, offset: 0, starts, units: 0 }
    }

    fn start_document(&mut self, id: u32) {
        self.id = id;
        self.field = None;
        self.offset = 0;
    }

    fn start_field(&mut self, field: usize) {
        match self.field.replace(field) {
            Some(previous) if self.phrase.spans_values => {
                let passed = &self.evaluation.contents.fields[previous..field];
                self.offset += passed.iter().map(|index| index.words.end(self.id)).sum::<u64>();
                self.units += passed.len() * Cursor::SEEK_UNITS;
            }
            _ => self.starts.fill(None),
        }
    }

    /// Takes the next word that matches some parts. Returns whether it completes the phrase.
    #[inline]
    fn add_word(&mut self, word: Head, parts: &[usize]) -> bool {
        if self.field != Some(word.field) {
            self.start_field(word.field);
        }
        let position = self.offset + word.position;
        let Self { phrase, starts, .. } = self;
        for &part in parts.iter().rev() {
            starts[part] = if phrase.is_ordered && part > 0 { starts[part - 1] } else { Some(position) };
        }

        let last = starts.len() - 1;
        self.units += 4 + last / 4;
        let start = if phrase.is_ordered { starts[last] } else { starts.iter().copied().min().flatten() };
        start.is_some_and(|start| position - start <= last.saturating_add(phrase.slop) as u64)
    }
}
