//! The arguments of `FT.AGGREGATE`. Names are resolved in a second pass, because they depend on the query,
//! whose options may come last.

use std::rc::Rc;

use quorate_data::error::CommandError;

use super::cursor::Cursor;
use super::expression::{Expression, Scope};
use super::group::Group;
use super::pipeline::{Pipeline, Stage};
use super::reducer::Reducer;
use super::sort::{Criteria, Sort};
use super::{Garbage, matched_terms, optimize};
use crate::arguments::{Arguments, bad_arguments, shown};
use crate::query::{Condition, Order, QueryOptions, Selection, Term};
use crate::results::columns::{ArgumentLimit, Columns, Source, alias, property_name, unknown_property};
use crate::results::datum::Datum;
use crate::results::{nearest_first, take_shared_option};
use crate::{Result, Schema};

type List<'a> = &'a [&'a [u8]];

enum Clause<'a> {
    LoadAll,
    Load(List<'a>),
    Apply(&'a [u8], Option<&'a [u8]>),
    Filter(&'a [u8]),
    Group(List<'a>, Vec<Reduce<'a>>),
    /// With its `MAX`, or 0.
    Sort(List<'a>, usize),
    Limit {
        offset: usize,
        count: usize,
    },
}

struct Reduce<'a> {
    name: &'a [u8],
    args: List<'a>,
    alias: Option<&'a [u8]>,
}

impl Pipeline {
    /// Parses the arguments after the index name.
    pub fn parse(schema: &Schema, args: &[&[u8]]) -> Result<(Selection, Self)> {
        let mut args = Arguments::new(args);
        let text = args.value("FT.AGGREGATE")?;
        let (mut options, mut limit) = (QueryOptions::default(), ArgumentLimit::default());
        let (mut clauses, mut cursor, mut has_scores) = (Vec::new(), None, false);
        while let Some(keyword) = args.keyword() {
            match limit.add(&keyword)? {
                b"ADDSCORES" => has_scores = true,
                b"WITHCURSOR" => cursor = Some(Cursor::parse(&mut args)?),
                _ if let Some(clause) = Clause::parse(&keyword, &mut args, &mut limit)? => {
                    clauses.push(clause)
                }
                _ => take_shared_option(&keyword, &mut args, &mut options)?,
            }
        }
        let query = options.parse(schema, text)?;
        let mut columns = Columns::new(&query, options.dialect);
        if has_scores {
            columns.set(b"__score", Source::Score);
        }
        let mut builder = Builder {
            schema,
            options: &options,
            condition: &query.condition,
            terms: None,
            limit,
            columns,
            stages: Vec::new(),
            computed: 0,
            is_grouped: false,
        };
        clauses.into_iter().try_for_each(|clause| builder.add(clause))?;
        let Builder { columns, mut stages, .. } = builder;
        let order = nearest_first(&query).unwrap_or(Order::Key);
        let mut selection =
            Selection { query, scorer: has_scores.then_some(options.scorer), order, limit: usize::MAX };
        optimize::push_down_sort(&mut stages, &columns, &mut selection);
        optimize::push_down_limits(&mut stages, &mut selection);
        Ok((
            selection,
            Self { timeout_ms: options.timeout_ms, columns, stages, cursor, garbage: Garbage::default() },
        ))
    }
}

impl<'a> Clause<'a> {
    fn parse(keyword: &[u8], args: &mut Arguments<'a>, limit: &mut ArgumentLimit) -> Result<Option<Self>> {
        Ok(Some(match keyword {
            b"LOAD" if args.accept("*") => Self::LoadAll,
            b"LOAD" => Self::Load(limit.add_all(args.list("LOAD")?)?),
            b"APPLY" => Self::Apply(
                limit.add(args.value("APPLY")?)?,
                alias(args)?.map(|name| limit.add(name)).transpose()?,
            ),
            b"FILTER" => Self::Filter(limit.add(args.value("FILTER")?)?),
            b"LIMIT" => Self::Limit { offset: args.integer("LIMIT")?, count: args.integer("LIMIT")? },
            b"SORTBY" => Self::Sort(
                limit.add_all(args.list("SORTBY")?)?,
                if args.accept("MAX") { args.integer("MAX")? } else { 0 },
            ),
            b"GROUPBY" => {
                let (properties, mut reducers) = (limit.add_all(args.list("GROUPBY")?)?, Vec::new());
                while args.accept("REDUCE") {
                    reducers.push(Reduce {
                        name: limit.add(args.value("REDUCE")?)?,
                        args: limit.add_all(args.list("REDUCE")?)?,
                        alias: alias(args)?.map(|name| limit.add(name)).transpose()?,
                    });
                }
                Self::Group(properties, reducers)
            }
            _ => return Ok(None),
        }))
    }
}

struct Builder<'a> {
    schema: &'a Schema,
    options: &'a QueryOptions<'a>,
    condition: &'a Condition,
    terms: Option<Rc<[Term]>>,
    limit: ArgumentLimit,
    columns: Columns,
    stages: Vec<Stage>,
    /// The number of computed values in a row after the last stage.
    computed: usize,
    is_grouped: bool,
}

impl Builder<'_> {
    fn add(&mut self, clause: Clause<'_>) -> Result {
        match clause {
            Clause::LoadAll | Clause::Load(_) if self.is_grouped => {
                return Err(bad_arguments("LOAD", "it must come before GROUPBY"));
            }
            Clause::LoadAll => self.columns.has_document = true,
            Clause::Load(names) => {
                let mut args = Arguments::new(names);
                while let Some(name) = args.next().map(property_name) {
                    let source = self.columns.locate(self.schema, name);
                    self.columns.set(alias(&mut args)?.unwrap_or(name), source);
                }
            }
            Clause::Apply(text, alias) => {
                let expression = Expression::parse(text, self)?;
                self.stages.push(Stage::Apply(expression));
                self.add_computed(alias.unwrap_or(text));
            }
            Clause::Filter(text) => {
                let expression = Expression::parse(text, self)?;
                self.stages.push(Stage::Filter(expression));
            }
            Clause::Group(properties, reducers) => self.add_group(properties, &reducers)?,
            Clause::Sort(criteria, max) => self.add_sort(criteria, max)?,
            Clause::Limit { offset, count } => {
                // As in Redis, it replaces a `LIMIT` or `MAX` before it. redis-py appends one for each page
                // of a request.
                self.stages.pop_if(|last| matches!(last, Stage::Limit { .. }));
                self.stages.push(Stage::Limit { offset, count });
            }
        }
        Ok(())
    }

    fn add_sort(&mut self, criteria: List<'_>, max: usize) -> Result {
        let sort = Sort::new(Criteria::parse(&mut Arguments::new(criteria), "SORTBY", self)?);
        // As in Redis, `LIMIT … SORTBY …` means the same as `SORTBY … LIMIT …`.
        let ordered_by = self.stages.iter().rfind(|stage| matches!(stage, Stage::Sort(_) | Stage::Group(_)));
        let is_sorted = matches!(ordered_by, Some(Stage::Sort(_)));
        let limit = self.stages.pop_if(|last| !is_sorted && matches!(last, Stage::Limit { .. }));
        self.stages.push(Stage::Sort(sort));
        let offset = if let Some(Stage::Limit { offset, .. }) = limit { offset } else { 0 };
        self.stages.extend(if max > 0 { Some(Stage::Limit { offset, count: max }) } else { limit });
        Ok(())
    }

    fn add_group(&mut self, properties: List<'_>, clauses: &[Reduce<'_>]) -> Result {
        let mut names = Vec::from_iter(properties.iter().map(|name| property_name(name).to_vec()));
        let sources = names.iter().map(|name| self.property(name)).collect::<Result<_>>()?;
        let mut reducers = Vec::new();
        for Reduce { name, args, alias } in clauses {
            reducers.push(Reducer::parse(name, args, self)?);
            names.push(alias.map_or_else(|| Reducer::default_alias(name, args), <[u8]>::to_vec));
        }
        self.stages.push(Stage::Group(Group::new(sources, reducers)));
        self.columns.clear();
        (self.computed, self.is_grouped) = (0, true);
        for name in names {
            if self.columns.get(&name).is_some() {
                return Err(CommandError::new(format!(
                    "ERR Property `{}` specified more than once",
                    shown(&name)
                )));
            }
            self.add_computed(&name);
        }
        Ok(())
    }

    fn add_computed(&mut self, name: &[u8]) {
        self.columns.set(name, Source::Computed(self.computed));
        self.computed += 1;
    }
}

impl Scope for Builder<'_> {
    fn property(&mut self, name: &[u8]) -> Result<Source> {
        match self.columns.get(name) {
            Some(source) => Ok(source),
            None if self.is_grouped => Err(unknown_property(name, "pipeline")),
            None => self.columns.resolve(self.schema, self.limit.add(name)?),
        }
    }

    fn terms(&mut self) -> Rc<[Term]> {
        Rc::clone(self.terms.get_or_insert_with(|| {
            let mut terms = Vec::new();
            matched_terms::collect(self.condition, &mut terms);
            terms.into()
        }))
    }

    fn parameter(&mut self, name: &[u8]) -> Result<Datum> {
        let value = self
            .options
            .param(name)
            .ok_or_else(|| CommandError::new(format!("ERR No such parameter `{}`", shown(name))))?;
        Datum::text(self.limit.add(value)?)
    }
}
