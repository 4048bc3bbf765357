//! Compares an index with the plain evaluator, while random updates and queries wait in its queue together.

mod generator;

use quorate_inject::{Bug, inject};
use quorate_search::query::Order;
use quorate_search::{Hits, Search, Selection, Step};

use self::generator::Generator;
use crate::support::{Database, Rows};

/// The error describes a difference.
type Checked<T = ()> = Result<T, String>;

/// A query, with its result at the time when it was queued.
struct Pending {
    search: Search<Hits>,
    expected: Rows,
    description: String,
}

impl Pending {
    /// Returns whether the query has ended.
    fn step(&mut self, is_forced: bool) -> Checked<bool> {
        let Step::Done(hits) = (if is_forced { self.search.force() } else { self.search.step() }) else {
            return Ok(false);
        };
        let found = Rows::new(&hits.unwrap());
        if found != self.expected {
            return Err(format!("{}\nfound    {found:?}\nexpected {:?}", self.description, self.expected));
        }
        Ok(true)
    }
}

struct Run {
    generator: Generator,
    database: Database,
    description: String,
    pending: Vec<Pending>,
    queries_with_hits: usize,
}

impl Run {
    fn write(&mut self, count: usize) {
        for _ in 0..count {
            self.database.set(&self.generator.key(), self.generator.value());
        }
    }

    fn start_query(&mut self) {
        let (text, options) = self.generator.query();
        let query = match self.database.parse(&text, &options) {
            Err(error) if error.text().contains("has NOINDEX") => return self.start_query(),
            parsed => parsed.unwrap_or_else(|error| panic!("{text} {options}: {error}")),
        };
        let selection @ Selection { scorer, order, limit, .. } = &self.generator.selection(query);
        let description = format!("{}\n{text} {options}, {scorer:?} {order:?} {limit}", self.description);
        let expected = self.database.expected(selection);
        self.queries_with_hits += usize::from(expected.total > 0);
        self.pending.push(Pending {
            search: self.database.index.select(selection.clone()),
            expected,
            description,
        });
    }

    fn act(&mut self) -> Checked {
        let random = &mut self.generator.random;
        let (chosen, count) =
            (random.choice(0..self.pending.len()), random.usize(1..4 + self.generator.keys / 20));
        match (random.u8(..40), chosen) {
            (0..6, _) => self.write(count),
            (6..14, _) => self.start_query(),
            (14, Some(at)) => drop(self.pending.remove(at)),
            (action @ 18.., Some(at)) => {
                if self.pending[at].step(action < 24)? {
                    self.pending.remove(at);
                }
            }
            _ => _ = self.database.index.step(),
        }
        Ok(())
    }

    /// Ends the queries, and checks that deleting all keys leaves nothing in the index.
    fn finish(mut self) -> Checked<usize> {
        while let Some(mut pending) = self.pending.pop() {
            while !pending.step(true)? {}
        }
        let database = &mut self.database;
        let all =
            Selection { query: database.parse("*", "").unwrap(), scorer: None, order: Order::Key, limit: 0 };
        assert_eq!(
            database.index.current_statistics().finish().unwrap().documents,
            database.expected(&all).total
        );
        std::mem::take(&mut database.records).keys().for_each(|key| database.set(key, None));
        let left = database.index.current_statistics().finish().unwrap();
        if [left.documents, left.failures, left.terms, left.postings, database.index.backlog()] != [0; 5] {
            return Err(format!("{}\nthe empty index has {left:?}", self.description));
        }
        database.index.close();
        while database.index.step() {}
        assert!(database.index.is_freed());
        Ok(self.queries_with_hits)
    }
}

/// Returns the number of queries that had matches.
fn run(seed: u64, keys: usize, actions: usize) -> Checked<usize> {
    let mut generator = Generator::new(seed, keys);
    let definition = generator.definition();
    let (database, description) = (Database::new(&definition), format!("seed {seed}: {definition}"));
    let mut run = Run { generator, database, description, pending: Vec::new(), queries_with_hits: 0 };
    run.write(2 * keys);
    run.database.index.end_backfill();
    while run.database.index.backlog() > 20 {
        run.database.index.step();
    }
    (0..actions).try_for_each(|_| run.act())?;
    run.finish()
}

/// `QUORATE_SIM_SEEDS` overrides the number of seeds.
fn check(seeds: u64, keys: usize, actions: usize) {
    let seeds = std::env::var("QUORATE_SIM_SEEDS").map_or(seeds, |count| count.parse().unwrap());
    let with_hits: usize =
        (0..seeds).map(|seed| run(seed, keys, actions).unwrap_or_else(|error| panic!("{error}"))).sum();
    assert!(with_hits > seeds as usize * actions / 20, "only {with_hits} queries had matches");
}

#[test]
fn small_indexes_agree_with_the_evaluator() {
    check(60, 30, 300);
}

#[test]
#[ignore = "extended"]
fn large_indexes_agree_with_the_evaluator() {
    check(2, 4000, 150);
}

#[test]
fn the_comparison_catches_injected_bugs() {
    for bug in [Bug::TiesByDocumentId, Bug::IndexKeepsOldPostings, Bug::QuerySeesLaterUpdate] {
        let _injected = inject(Some(bug));
        assert!(
            (0..20).any(|seed| run(seed, 30, 300).is_err_and(|error| error.contains("\nfound"))),
            "{bug:?}"
        );
    }
}
