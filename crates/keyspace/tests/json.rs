//! The replies, errors and limits of the JSON commands. The data crate compares documents with a model.

use crate::replica::Replica;
use crate::transcript::Server;

/// Like `transcript::check`, with `'` for the quotes of JSON and `·` for a space within a word.
fn check(server: &mut Server, transcript: &str) {
    for (command, expected) in transcript.trim().lines().map(|line| line.trim().split_once(" => ").unwrap()) {
        let words = Vec::from_iter(command.split(' ').map(|word| word.replace('\'', "\"").replace('·', " ")));
        let reply = server.run(&Vec::from_iter(words.iter().map(String::as_bytes)));
        assert_eq!(reply.replace("\\\"", "'"), expected, "{command:.200}");
    }
    server.check_reload();
}

fn with_order(transcript: &str) {
    let order = "{'id':7,'paid':false,'note':'ab','lines':[{'id':1,'price':9.5,'sku':'Cup'},{'id':2,'price':4,'sku':'c7'}]}";
    check(&mut Server::new(), &format!("JSON.SET k $ {order} => +OK{transcript}"));
}

#[test]
fn a_legacy_path_has_one_result_and_a_json_path_has_all() {
    with_order(
        r#"
        JSON.GET k ..id => "7"
        JSON.GET k lines[-1].id .paid .paid => "{'lines[-1].id':2,'.paid':false}"
        JSON.GET k $..id absent => "{'$..id':[7,1,2],'absent':[]}"
        JSON.GET k id absent => -ERR Path does not exist
        JSON.GET k NEWLINE | INDENT > SPACE _ id $.x => "{|>'id':_[|>>7|>],|>'$.x':_[]|}"
        JSON.MGET k none k $.id => ["[7]", nil, "[7]"]
        JSON.MGET k absent => [nil]
        JSON.TYPE k $..price => ["number", "integer"]
        JSON.STRLEN k $.* => [nil, nil, 2, nil]
        JSON.STRLEN k id => -WRONGTYPE wrong type of path value - expected string but found integer
        JSON.ARRLEN none => nil
        JSON.ARRLEN none $ => -ERR could not perform this operation on a key that doesn't exist
        JSON.OBJLEN k absent => nil
        JSON.OBJKEYS k $.lines[0] => [["id", "price", "sku"]]
        JSON.ARRINDEX k lines {'sku':'c7','price':4,'id':2} => 1
        JSON.ARRINDEX k lines {'sku':'c7','price':4,'id':2} 0 -1 => -1
        JSON.ARRINDEX k $.lines {'sku':'c7','price':4.0,'id':2} => [-1]
        JSON.RESP k lines[0] => [+{, "id", 1, "price", "9.5", "sku", "Cup"]
        JSON.DEBUG MEMORY none $ => []
        JSON.NUMINCRBY k ..id 10 => "12"
        JSON.NUMMULTBY k $['id','note','id'] 0.5 => "[8.5,null]"
        JSON.TOGGLE k paid => "true"
        JSON.STRAPPEND k $..sku 'é' => [5, 4]
        JSON.ARRINSERT k $.lines 0 [] 'x' => [4]
        JSON.ARRPOP k lines[0] => nil
        JSON.ARRTRIM k lines 0 1 => 2
        JSON.ARRPOP k $.lines => ["'x'"]
        JSON.CLEAR k $.* => 2
        JSON.DEL k id => 1
        JSON.GET k => "{'paid':true,'note':'ab','lines':[]}"
        JSON.DEL k $..* => 3
        JSON.GET k => "{}"
        JSON.FORGET k => 1
        EXISTS k => 0"#,
    );
}

#[test]
fn filters_compare_values_of_the_same_type() {
    with_order(
        r#"
        JSON.GET k $.lines[?(@.price·==·4.0)].id => "[2]"
        JSON.GET k $.lines[?@.price>=$.id].id => "[1]"
        JSON.GET k $.lines[?(@.price<'z')].id => "[]"
        JSON.GET k $.lines[?(@.absent!=1)].id => "[1,2]"
        JSON.GET k $.lines[?(@.sku=~'(?i)^c\d')].id => "[2]"
        JSON.GET k $.lines[?('a·Cup'=~@.sku)].id => "[1]"
        JSON.SET k $ref [9007199254740993] => +OK
        JSON.GET k $.$ref[?(@>9007199254740992.0)] => "[9007199254740993]"
        JSON.GET k $.lines.length() => -ERR invalid JSON path at position 15: functions and arithmetic are not supported
        JSON.GET k $[?(@=~'(')] => -ERR invalid JSON path at position 11: the regular expression is invalid, unsupported or too large"#,
    );
}

#[test]
fn resp3_has_numbers_and_nested_types() {
    crate::transcript::check(
        r#"HELLO 3
        JSON.SET k $ [1,0.5,null] => +OK
        JSON.NUMINCRBY k $[*] 1 => [2, ,1.5, nil]
        JSON.NUMINCRBY k [2] 1 => [nil]
        JSON.TYPE k $[0] => [["integer"]]
        JSON.TYPE none => [nil]"#,
    );
}

#[test]
fn a_failed_command_changes_nothing() {
    check(
        &mut Server::new(),
        r#"JSON.SET k $ [1,9223372036854775807,[],[0],2] => +OK
        JSON.NUMINCRBY k $[*] 1 => -ERR numeric overflow
        JSON.NUMMULTBY k $[*] 1e300 => -ERR result is not a number
        JSON.ARRINSERT k $[*] 1 5 => -ERR index out of bounds
        JSON.ARRAPPEND k $ 1 [2 => -ERR invalid JSON: the text ends before its value is complete
        JSON.SET k $ [1,] => -ERR invalid JSON: unexpected character or invalid value at line 1 column 4
        JSON.SET k $ 1e999 => -ERR invalid JSON: unexpected character or invalid value at line 1 column 5
        JSON.SET k $ 1 FPHA FP16 => -ERR the option FPHA is not supported
        JSON.MSET k $[0] 0 new $ {} new $.a.b 1 => -ERR Path does not exist
        JSON.MGET k new . => ["[1,9223372036854775807,[],[0],2]", nil]"#,
    );
}

#[test]
fn an_error_names_the_encoding_of_a_file() {
    let files: [(&[u8], _); 3] =
        [(b"\xef\xbb\xbf1", "byte order mark"), (b"\"\xe9\"", "not UTF-8"), (b"[\0]\0", "UTF-16")];
    for (text, cause) in files {
        assert!(Server::new().run(&[b"JSON.SET", b"k", b"$", text]).contains(cause));
    }
}

#[test]
fn depth_size_and_work_are_limited() {
    let (deep, last, text) = ("[".repeat(128) + &"]".repeat(128), "[0]".repeat(127), "x".repeat(1 << 20));
    let too_deep = "-ERR a JSON document may be nested at most 128 levels deep";
    let too_slow =
        "-ERR the JSON paths of this command need more than 20000000 steps: use a more specific path";
    let (zeros, parentheses) = ("0,".repeat(64), "(".repeat(100_000));
    check(
        &mut Server::new(),
        &format!(
            "JSON.SET k $ {deep} => +OK
            JSON.SET k $ [{deep}] => {too_deep}
            JSON.ARRAPPEND k ${last} [] => {too_deep}
            JSON.MERGE k ${last} {{'a':{{}}}} => {too_deep}
            JSON.ARRAPPEND k ${last} 1 => [1]
            JSON.DEL k $..*..*..*..*..*..* => {too_slow}
            JSON.GET k $[?{parentheses} => -ERR invalid JSON path at position 68: it has more than 64 expressions within each other
            JSON.SET k $ [{zeros}'{text}'] => +OK
            JSON.GET k $[?(@=~'.{{1000}}y')] => {too_slow}
            JSON.SET k $[*] '{text}' => -ERR a JSON document may have at most 64 MiB
            JSON.GET k $[0,63] => \"[0,0]\""
        ),
    );
}

#[test]
fn a_script_pays_for_the_work_of_documents_and_filters() {
    let deep = "[".repeat(30) + &"]".repeat(30);
    let cases = [
        ("'JSON.GET','d','$[0].x'", false),
        ("'JSON.GET','d','$..*..*..*..x'", true),
        ("'JSON.SET','d','$..*..*..*..x',1", true),
        ("'CF.EXISTS','f','a'", false),
        ("'CF.ADD','f','a'", true),
        ("'BF.RESERVE','b'..n,0.01,500000", true),
    ];
    for (args, is_stopped) in cases {
        let mut server = Server::new();
        let setup = "\0directory.set config.script-steps-max 1000000 => +OK\n\
                     CF.RESERVE f 4 MAXITERATIONS 5000 EXPANSION 0 => +OK";
        check(&mut server, &format!("{setup}\nJSON.SET d $ {deep} => +OK"));
        let reply =
            server.run(&[b"EVAL", format!("for n=1,100 do redis.pcall({args}) end").as_bytes(), b"0"]);
        assert_eq!(reply.contains("more steps than a script may take"), is_stopped, "{args}: {reply}");
    }
}

/// Runs each line at cluster versions 8 and 9. A reply is given by its start.
fn check_versions(cases: &[(&str, [&str; 2])]) {
    for (at, level) in [8, 9].into_iter().enumerate() {
        let mut server = Replica::at_level(level, 1);
        for (command, expected) in cases {
            let reply = server.run_args(0, &Vec::from_iter(command.split(' ').map(str::as_bytes)));
            assert!(reply.starts_with(expected[at]), "version {level}: {command}: {reply}");
        }
    }
}

#[test]
fn paths_follow_rfc_9535_from_cluster_version_9_on() {
    let (none, one, invalid) = (r#""[]""#, r#""[1]""#, "-ERR invalid JSON path");
    check_versions(&[
        (r#"JSON.SET k $ {"é😀":1,"\b\f\n\r\t/":1,"a\\d":1,"'\"":1,"l":[{"n":"ë","i":1}]}"#, ["+OK"; 2]),
        (r#"JSON.GET k $["\u00E9\ud83d\ude00"]"#, [none, one]),
        (r"JSON.GET k $['\b\f\n\r\t\/']", [none, one]),
        (r#"JSON.GET k $.l[?(@.n=="\u00eb")].i"#, [none, one]),
        (r#"JSON.GET k $["a\\d"]"#, [one; 2]),
        (r#"JSON.GET k $['\'\"']"#, [one; 2]),
        (r#"JSON.GET k $.l[?("x1"=~"\bx\d")].i"#, [one; 2]),
        (r#"JSON.GET k $["a\d"]"#, [one, invalid]),
        (r#"JSON.GET k $["\ud83d"]"#, [none, invalid]),
        (r#"JSON.GET k $["\ud83d\u0041"]"#, [none, invalid]),
        (r#"JSON.GET k $["\ude00"]"#, [none, invalid]),
        (r#"JSON.GET k $["\u+0e9"]"#, [none, invalid]),
        (r#"JSON.DEL k $.l[0].i[?(@.s!="a")]"#, ["1", "0"]),
        (r#"FT.CREATE i ON JSON SCHEMA $["\d"] AS d TAG"#, ["+OK", "-ERR Invalid JSONPath"]),
        (r#"FT.CREATE j ON JSON SCHEMA $["\u00e9"] AS e TAG"#, ["+OK"; 2]),
        (r#"FT.ALTER j SCHEMA ADD $["\d"] AS d TAG"#, ["+OK", "-ERR Invalid JSONPath"]),
    ]);
}
