//! `FT.AGGREGATE`: stages, expressions, cursors and limits.

use std::collections::BTreeMap;

use quorate_inject::{Bug, inject};
use quorate_resp::Protocol;
use quorate_search::aggregate::Pipeline;
use quorate_search::query::{Direction, Order};
use quorate_search::{Budget, Hits, Output, ROWS_MAX, Step, budget};

use crate::replies::fixture::{Fixture, show};

#[test]
fn stages_load_the_fields_that_they_use() {
    Fixture::rivers().check("AGGREGATE",
        "elbe => [:1 []]
        elbe LOAD * APPLY upper(@lands) AS lands => [:1 [lands CZ,DE name elbe sea north length 1094]]
        rhine LOAD 5 @__key km @lands AS in => [:1 [__key a km 1230.50 in ch, de]]
        elbe APPLY @km*2 AS km APPLY @km+1 => [:1 [km 2188 @km+1 2189]]
        elbe APPLY @__score*3 AS s ADDSCORES SCORER DOCSCORE => [:1 [__score 1 s 3]]
        * FILTER `@sea==$s && @km<$k` PARAMS 4 s north k 1100 DIALECT 2 => [:1 [sea north km 1094]]
        * FILTER !exists(@km) LOAD 1 name => [:1 [name Okavango]]
        * SORTBY 3 @sea DESC @name MAX 2 => [:4 [sea north name elbe] [sea north name Rhine]]
        * APPLY -@km AS km SORTBY 2 @km DESC => [:4 [km -1094] [km -1230.5] [km -3700] [km nil]]
        * LIMIT 0 1 SORTBY 2 @km DESC => [:4 [km 3700]]
        * LIMIT 0 0 => [:4]
        * LIMIT 0 1 SORTBY 2 @km DESC MAX 1 LIMIT 2 1 => [:4 [km 1094]]
        * SORTBY 2 @km DESC MAX 1 LIMIT 0 1 LIMIT 2 1 => [:4 [km 1094]]
        `niles whi* -elbe` APPLY matched_terms() AS m APPLY matched_terms(1) AS n => [:1 [m [nile white] n [nile]]]");
}

#[test]
fn groups_are_ordered_and_lists_give_one_for_each_element() {
    Fixture::rivers().check("AGGREGATE",
        "* GROUPBY 1 @sea REDUCE SUM 1 km AS s => [:3 [sea med s 3700] [sea north s 2324.5] [sea nil s 0]]
        * GROUPBY 1 @sea GROUPBY 0 REDUCE count 0 => [:1 [__generated_aliascount 3]]
        * GROUPBY 0 REDUCE QUANTILE 2 @km 0.5 => [:1 [__generated_aliasquantilekm,0.5 1230.5]]
        thames GROUPBY 0 REDUCE COUNT 0 => [:0]
        * LOAD 1 lands APPLY split(@lands) AS l GROUPBY 1 @l REDUCE COUNT 0 AS n FILTER @n>1 => [:1 [l de n 2]]
        elbe APPLY split('x,y') AS a APPLY @a AS b GROUPBY 2 @a @b => [:4 [a x b x] [a x b y] [a y b x] [a y b y]]
        elbe APPLY split('') AS a GROUPBY 2 @a @sea => [:1 [a nil sea north]]");
}

/// Each line is `text => value`. The text replaces `?` in a command that computes `x`.
#[track_caller]
fn check_values(command: &str, lines: &str) {
    let rivers = Fixture::rivers();
    for (text, value) in lines.lines().map(|line| line.trim().split_once(" => ").unwrap()) {
        assert_eq!(rivers.run(&command.replace('?', text)), format!("[:1 [x {value}]]"), "{text}");
    }
}

#[test]
fn reducers() {
    check_values(
        "AGGREGATE * GROUPBY 0 REDUCE ? AS x",
        "COUNT 0 => 4
        COUNT_DISTINCT 1 @sea => 2
        COUNT_DISTINCTISH 1 @name => 4
        MIN 1 @km => 1094
        MAX 1 @km => 3700
        AVG 1 @km => 2008.16666667
        AVG 1 @name => nan
        STDDEV 1 @km => 1466.75938154
        QUANTILE 2 @km 0 => 1094
        QUANTILE 2 @km 1 => 3700
        TOLIST 1 @sea => [med north]
        TOLIST 1 @km => [1094 1230.5 3700]
        FIRST_VALUE 1 @name => Rhine
        FIRST_VALUE 3 @name BY @km => elbe
        FIRST_VALUE 4 @name BY @km DESC => White Nile
        RANDOM_SAMPLE 2 @sea 9 => [med north north]
        RANDOM_SAMPLE 2 @sea 0 => []",
    );
}

#[test]
fn expressions() {
    check_values(
        "AGGREGATE elbe APPLY `?` AS x",
        r#"1 + 2*3^2 - 8/4/2 - -1 => 19
        2^3^2 % 500 => 12
        2^62 => 4611686018427387904
        .1 + 2e-1 => 0.3
        -1/0 == -inf => 1
        0/0 => nan
        'x' * 2 => nil
        1 || 0 && 0 => 1
        '10' > 9 && '10' < '9' && 1 <= 1 && !(1 >= 2) => 1
        NULL < 1 || NULL == 0 || NULL != NULL => 0
        case(exists(NULL), 'a', 'it\'s') => it's
        ABS(floor(-1.5)) + ceil(0.1) + sqrt(16) + log2(8) + log(exp(0)) => 10
        format("%s %s%% %s", upper('é'), 1.5, lower('Ü')) => É 1.5% ü
        strlen(to_str(to_number('1e3'))) => 4
        startswith('delta', 'del') + contains('banana', 'an') + contains('ab', '') => 6
        substr('source', 1, 3) => our
        substr('source', -2, -1) => ce
        strlen(substr('source', inf, -inf)) => 0
        split('a;.b.| c;;', ';|', '. ') => [a b c]
        timefmt(1709210096) => 2024-02-29T12:34:56Z
        timefmt(-1, '%d %b %Y %Z') => 31 Dec 1969 UTC
        timefmt(1e30) => nil
        parsetime('2024-02-29T12:34:56Z') => 1709210096
        parsetime('1970-02 +0100', '%Y-%m %z') => 2674800
        parsetime('2023-02-29', '%F') => nil
        format('%s %s %s', minute(90061), hour(90061), day(90061)) => 90060 90000 86400
        timefmt(month(1709210096)) => 2024-02-01T00:00:00Z
        format('%s %s %s %s %s', year(0), monthofyear(0), dayofyear(0), dayofmonth(0), dayofweek(0)) => 1970 0 0 1 4
        floor(geodistance('0,0', 1, 0) / 1000) => 111
        geodistance(1, 0) => nil"#,
    );
}

#[test]
fn bad_pipelines_are_refused() {
    let rivers = Fixture::rivers();
    rivers.check(
        "AGGREGATE *",
        "APPLY @lands AS x => ERR Property `lands` not loaded nor in schema
        GROUPBY 1 @sea SORTBY 1 @km => ERR Property `km` not loaded nor in pipeline
        GROUPBY 2 @sea @sea => ERR Property `sea` specified more than once
        GROUPBY 0 LOAD * => ERR Bad arguments for LOAD
        GROUPBY 0 REDUCE COLLECT 0 => ERR the reducer COLLECT is not supported
        GROUPBY 0 REDUCE SUM 0 => ERR Bad arguments for SUM
        GROUPBY 0 REDUCE QUANTILE 2 @km 2 => ERR Bad arguments for QUANTILE
        FILTER 1+ => ERR Syntax error at offset 2
        FILTER 'open => ERR Syntax error
        FILTER sin(1) => ERR Unknown function name 'sin'
        FILTER abs() => ERR Bad arguments for abs
        FILTER format('%s') => ERR Bad arguments for format
        WITHSCHEMA => ERR WITHSCHEMA is not supported",
    );
    for nested in ["(", "-", "abs(", "2^"] {
        rivers.check(
            "AGGREGATE *",
            &format!("FILTER {} => ERR an expression may be nested", nested.repeat(10_000)),
        );
    }
    rivers.check("AGGREGATE elbe", &format!("APPLY 0{} AS x => [:1 [x 10000]]", "+1".repeat(10_000)));
}

#[test]
fn no_function_panics_on_any_type() {
    let names = "exists case abs upper strlen startswith contains substr format split timefmt parsetime day \
                 month year geodistance matched_terms";
    let values = [
        "NULL",
        "0/0",
        "-inf",
        "1e18",
        "-3",
        "253402207200",
        "''",
        "'%'",
        "'%s'",
        "'é%99c%Q'",
        "'1,2'",
        "split('a,b')",
        "@km",
    ];
    let (rivers, mut random, mut answered) = (Fixture::rivers(), fastrand::Rng::with_seed(1), 0);
    for name in names.split(' ').cycle().take(3000) {
        let args = Vec::from_iter((0..random.usize(..5)).map(|_| random.choice(values).unwrap())).join(",");
        answered += usize::from(
            rivers.run(&format!("AGGREGATE * APPLY {name}({args}) AS x GROUPBY 1 @x")).starts_with('['),
        );
    }
    assert!(answered > 500, "{answered}");
}

/// Compares random pipelines with the same operations on a vector.
fn compare_with_model() -> Result<(), String> {
    let (fixture, mut random) = (Fixture::new("i SCHEMA a NUMERIC b NUMERIC"), fastrand::Rng::with_seed(2));
    let documents = Vec::from_iter((0..30).map(|_| (random.i32(0..6), random.i32(0..20))));
    for (key, (a, b)) in documents.iter().enumerate().rev() {
        fixture.set(&format!("{key:02}"), &format!("a {a} b {b}"));
    }
    for _ in 0..400 {
        let (mut line, mut rows) = (String::from("AGGREGATE * LOAD 2 a b"), documents.clone());
        for _ in 0..random.usize(1..6) {
            line += random_stage(&mut rows, &mut random);
        }
        let expected = String::from_iter(rows.iter().map(|(a, b)| format!(" [a {a} b {b}]"))) + "]";
        let reply = fixture.run(&line);
        if reply[2..].trim_start_matches(char::is_numeric) != expected {
            return Err(format!("{line}: {reply} instead of {expected}"));
        }
    }
    Ok(())
}

fn random_stage(rows: &mut Vec<(i32, i32)>, random: &mut fastrand::Rng) -> &'static str {
    type Model = fn(&mut Vec<(i32, i32)>);
    let stages: [(&str, Model); 6] = [
        (" FILTER @b%3", |rows| rows.retain(|row| row.1 % 3 != 0)),
        (" APPLY (@a+@b)%7 AS a", |rows| rows.iter_mut().for_each(|row| row.0 = (row.0 + row.1) % 7)),
        (" SORTBY 2 @a DESC", |rows| rows.sort_by_key(|row| -row.0)),
        (" SORTBY 3 @b @a DESC", |rows| rows.sort_by_key(|row| (row.1, -row.0))),
        // The APPLY keeps a following SORTBY from taking this LIMIT as its own.
        (" LIMIT 1 8 APPLY @b AS b", |rows| *rows = rows.iter().copied().skip(1).take(8).collect()),
        (" GROUPBY 1 @a REDUCE SUM 1 @b AS b", |rows| {
            let mut sums = BTreeMap::new();
            rows.drain(..).for_each(|(a, b)| *sums.entry(a).or_default() += b);
            rows.extend(sums);
        }),
    ];
    let (text, model) = random.choice(stages).unwrap();
    model(rows);
    text
}

#[test]
fn pipelines_agree_with_a_model() {
    assert_eq!(compare_with_model(), Ok(()));
    let _bug = inject(Some(Bug::LimitOvertakesFilter));
    assert!(compare_with_model().is_err());
}

#[test]
fn the_index_sorts_and_limits() {
    let args = ["*", "APPLY", "1", "SORTBY", "1", "@km", "LIMIT", "2", "3"].map(str::as_bytes);
    let (selection, _) = Pipeline::parse(Fixture::rivers().index.schema(), &args).unwrap();
    assert_eq!((selection.order, selection.limit), (Order::Field(2, Direction::Ascending), 5));
}

#[test]
fn sums_and_samples_do_not_depend_on_the_order_of_indexing() {
    let [first, second] = [1, 7].map(|stride| {
        let fixture = Fixture::new("i SCHEMA n NUMERIC");
        for key in (0..30).map(|n| n * stride % 30) {
            fixture.set(&key.to_string(), &format!("n {}", [1e17, key as f64, -1e17][key % 3]));
            while fixture.index.step() {}
        }
        fixture.run("AGGREGATE * GROUPBY 0 REDUCE SUM 1 n REDUCE RANDOM_SAMPLE 2 __key 3")
    });
    assert!(first == second && first.starts_with("[:1 "), "{first} {second}");
}

#[test]
fn a_cursor_serves_both_protocols_and_ignores_later_writes() {
    let rivers = Fixture::rivers();
    let search = rivers.start("AGGREGATE * WITHCURSOR MAXIDLE 50 COUNT 1 APPLY split(@sea) AS sea").unwrap();
    let Ok(Output::Cursor(mut cursor)) = search.finish() else { panic!("no cursor") };
    rivers.set("d", "sea none");
    while rivers.index.step() {}
    assert_eq!(cursor.idle_ms(), 50);
    assert_eq!(show(&cursor.page(None, 7, Protocol::Resp2)), "[[:4 [sea [north]]] :7]");
    assert_eq!(
        show(&cursor.page(None, 7, Protocol::Resp3)),
        "[{attributes=[] format=STRING results=[{extra_attributes={sea=[north]} values=[]}] total_results=:4 \
         warning=[]} :7]"
    );
    assert_eq!(show(&cursor.page(Some(2), 7, Protocol::Resp2)), "[[:4 [sea [med]] [sea nil]] :0]");
    rivers.check("AGGREGATE", "thames WITHCURSOR => [[:0] :0]");
}

/// Makes 10,000 groups from one document.
fn many_groups() -> String {
    let list = Vec::from_iter((0..100).map(|n| n.to_string())).join(",");
    format!("AGGREGATE elbe APPLY split('{list}') AS a APPLY @a AS b GROUPBY 2 @a @b")
}

#[test]
fn only_the_rows_that_are_kept_count_against_the_memory_limit() {
    let mut fixture = Fixture::new("i SCHEMA n NUMERIC");
    (0..500).for_each(|n| fixture.set(&n.to_string(), &format!("n {n}")));
    fixture.options.bytes_max = 4000;
    fixture.check(
        "AGGREGATE *",
        "GROUPBY 0 REDUCE FIRST_VALUE 4 n BY n DESC AS x => [:1 [x 499]]
        APPLY -@n AS n SORTBY 1 @n MAX 1 => [:500 [n -499]]
        APPLY -@n AS n SORTBY 1 @n FILTER 0 => ERR the results
        GROUPBY 1 @n LIMIT 0 1 => ERR the results
        GROUPBY 0 REDUCE COUNT_DISTINCT 1 n => ERR the results
        LOAD * => ERR the results
        LOAD * WITHCURSOR COUNT 1 => ERR the results",
    );
}

#[test]
fn one_row_cannot_grow_without_bound() {
    let mut rivers = Fixture::rivers();
    let doubling = format!("AGGREGATE elbe{}", " APPLY format('%s%s',@sea,@sea) AS sea".repeat(60));
    assert!(rivers.run(&doubling).contains("more than 4 MiB"));
    let four_lists = many_groups().replace("GROUPBY 2", "APPLY @a AS c APPLY @a AS d GROUPBY 4 @c @d");
    assert!(rivers.run(&four_lists).contains("more than 1000000 groups"));
    rivers.options.bytes_max = 10_000;
    for line in [doubling, many_groups()] {
        rivers.check(&line, "FILTER 0 => ERR the results");
    }
}

#[test]
#[ignore = "extended"]
fn too_many_rows_are_an_error_but_can_be_counted() {
    let Fixture { index, options } = Fixture::rivers();
    let run = |line: &str| {
        let (selection, pipeline) =
            Pipeline::parse(index.schema(), &Vec::from_iter(line.split(' ').map(str::as_bytes)))?;
        let hits = Hits {
            total: ROWS_MAX + 1,
            hits: vec![index.select(selection).finish()?.hits.remove(0); ROWS_MAX + 1],
        };
        budget::finish(pipeline.run(index.schema(), hits, options, &Budget::default()))
    };
    assert!(run("*").is_err_and(|error| error.text().contains("more than 1000000 rows")));
    assert!(matches!(
        run("* GROUPBY 0 REDUCE COUNT 0 AS n"),
        Ok(Output::Reply(reply)) if show(&reply) == "[:1 [n 1000001]]"
    ));
}

#[test]
fn the_index_frees_the_rows_of_a_cancelled_aggregation() {
    let rivers = Fixture::rivers();
    while rivers.index.step() {}
    let mut search = rivers.start(&many_groups()).unwrap();
    assert!((0..20).all(|_| matches!(search.step(), Step::Running)));
    drop(search);
    assert!((5..1000).contains(&(0..1000).take_while(|_| rivers.index.step()).count()));
}
