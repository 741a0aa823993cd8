//! JSON documents: wrong replies, edits that damage the text or its chunks, and input that takes too long.

use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server, Value};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use serde_json::{Value as Json, json};
use std::time::{Duration, Instant};

/// A reply in one line. Texts stand as they are.
pub fn shown(reply: &Value) -> String {
    let all = |items: &[Value]| items.iter().map(shown).collect::<Vec<_>>().join(" ");
    match reply {
        Value::Array(items) => format!("({})", all(items)),
        Value::Map(pairs) => {
            format!("%({})", all(&pairs.iter().cloned().flat_map(<[_; 2]>::from).collect::<Vec<_>>()))
        }
        Value::Int(number) => format!(":{number}"),
        Value::Bool(truth) => format!("#{truth}"),
        Value::Double(digits) => format!(",{}", String::from_utf8_lossy(digits)),
        Value::Error(_) => format!("-{}", reply.error_text()),
        _ => reply.bytes().map_or("nil".into(), |text| String::from_utf8_lossy(text).into_owned()),
    }
}

/// Each line is a command, ` => `, and its reply.
#[track_caller]
pub fn play(client: &mut Client, lines: &str) {
    let mut wrong = Vec::new();
    for line in lines.lines().map(str::trim).filter(|line| !line.is_empty()) {
        let (command, expected) = line.split_once(" => ").expect("it has a reply");
        let reply = shown(&client.must(&command.split(' ').map(Vec::from).collect::<Vec<_>>()));
        if reply != expected {
            wrong.push(format!("{line}\n    but it is {reply}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

fn plays(lines: &str) {
    play(&mut Server::start(Options::shards(2)).client(), lines);
}

#[test]
fn names_keep_their_order_and_numbers_are_written_as_by_redis() {
    plays(
        r#"JSON.SET k $ {"z":1,"a":2,"z":{"y":0,"y":3},"m":"\u00e9\/\ud83d\ude00\u0001\n\""} => OK
        JSON.GET k => {"z":{"y":3},"a":2,"m":"é/😀\u0001\n\""}
        JSON.STRLEN k m => :10
        JSON.SET k $ [1.0,1E2,-0,1e308,1e16,1e15,0.00001,1e-6,0.30000000000000004,18446744073709551615,18446744073709551616] => OK
        JSON.GET k => [1.0,100.0,-0.0,1e308,1e16,1000000000000000.0,0.00001,1e-6,0.30000000000000004,18446744073709551615,1.8446744073709552e19]
        JSON.SET k $ {"a":[1,{}],"b":[]} => OK
        JSON.GET k INDENT > NEWLINE | SPACE _ NOESCAPE => {|>"a":_[|>>1,|>>{}|>],|>"b":_[]|}
        JSON.SET k $ {"a":[0.123456789,1,65504.0],"b":[1,2],"c":[0.1,"x"]} FPHA fp16 => OK
        JSON.GET k => {"a":[0.1235,1.0,65500.0],"b":[1.0,2.0],"c":[0.1,"x"]}
        JSON.SET k $ [65520.0] FPHA FP16 => -ERR value out of range for F16
        JSON.SET k $ [5e-324,1.7976931348623157e308] FPHA FP64 => OK
        JSON.GET k => [5e-324,1.7976931348623157e308]"#,
    );
}

#[test]
fn paths_select_what_they_say() {
    plays(
        r#"JSON.SET k $ {"a":[0,1,2,3,4],"o":{"a":7,"x-y:z":1,"p.q":2},"l":[{"n":1,"s":"ab"},{"n":2.5,"s":"Ac"},{"t":true}],"max":2} => OK
        JSON.GET k $..a => [[0,1,2,3,4],7]
        JSON.GET k $.a[-1,1,9,-9] => [4,1,0]
        JSON.GET k $.a[1:-1] => [1,2,3]
        JSON.GET k $.a[-9::2] => [0,2,4]
        JSON.GET k $.o.x-y:z => [1]
        JSON.GET k $['o']["p.q",'a'] => [2,7]
        JSON.GET k $.o.* => [7,1,2]
        JSON.GET k $.l[?(@.n>1)].s => ["Ac"]
        JSON.GET k $.l[?(@.n<$.max||@.t==true)] => [{"n":1,"s":"ab"},{"t":true}]
        JSON.GET k $.l[?@.n&&!(@.n==1.0)].n => [2.5]
        JSON.GET k $.l[?(@.s=~"(?i)^a[c-d]$")].n => [2.5]
        JSON.GET k $.l[?(@.s!="ab")] => [{"n":2.5,"s":"Ac"},{"t":true}]
        JSON.GET k $.a[?(@>=3)] => [3,4]
        JSON.GET k l[1].s => "Ac"
        JSON.GET k .max o.a => {".max":2,"o.a":7}
        JSON.GET k .max $.none => {".max":[2],"$.none":[]}
        JSON.GET k none => -ERR Path does not exist
        JSON.GET k $.a[ => -ERR JSON Path error: syntax error at position 5
        JSON.SET other $ {"max":3} => OK
        SET string 1 => OK
        JSON.MGET k none string other $.max => ([2] nil nil [3])
        JSON.GET string => -WRONGTYPE Operation against a key holding the wrong kind of value"#,
    );
}

#[test]
fn values_are_set_merged_and_deleted() {
    plays(
        r#"JSON.SET k $.a 1 => -ERR new objects must be created at the root
        JSON.SET k $ {} XX => nil
        JSON.SET k $ {} NX => OK
        JSON.SET k $.a {"a":1} => OK
        JSON.SET k $.a 2 NX => nil
        JSON.SET k $.b.c 2 => nil
        JSON.SET k $..b 2 => -ERR wrong static path
        JSON.SET k b [1,2,3,4] => OK
        JSON.SET k b[4] 1 => -ERR array index out of range
        JSON.SET k $..a 5 => OK
        JSON.DEL k $.b[3,0,2,2] => :3
        JSON.GET k => {"a":5,"b":[2]}
        JSON.MERGE k $ {"a":null,"b":null,"c":{"d":null,"e":1},"f":null} => OK
        JSON.MERGE k $.c {"g":[null]} => OK
        JSON.MERGE k $.c.e null => OK
        JSON.GET k c => {"e":null,"g":[null]}
        JSON.MERGE k $.c {"e":null} => OK
        JSON.MERGE k $.h 1.5 => OK
        JSON.GET k => {"c":{"g":[null]},"h":1.5}
        JSON.CLEAR k $.* => :2
        JSON.CLEAR k $.* => :0
        JSON.MSET k $.h 1 new $ 2 none $.a 3 => -ERR new objects must be created at the root
        JSON.MGET k new . => ({"c":{},"h":0} nil)
        JSON.MSET k $.h 1 new $ 2 k $.i 3 => OK
        JSON.MGET k new . => ({"c":{},"h":1,"i":3} 2)
        JSON.FORGET new => :1
        JSON.DEL k $['c','h'] => :2
        JSON.GET k => {"i":3}
        JSON.SET k i [1] => OK
        JSON.DEL k i[0] => :1
        JSON.SET k j 1 => OK
        JSON.DEL k $.* => :2
        EXISTS k new => :0"#,
    );
}

#[test]
fn arrays_strings_and_numbers_change_in_both_protocols() {
    plays(
        r#"JSON.SET k $ {"a":[[],[1]],"n":1,"s":"x","t":true} => OK
        JSON.ARRAPPEND k $..* 9 => (:3 nil nil nil :1 :2 nil)
        JSON.ARRINSERT k a -1 {"p":1,"q":2} 3.0 => :5
        JSON.ARRINSERT k a 6 0 => -ERR index out of bounds
        JSON.GET k a => [[9],[1,9],{"p":1,"q":2},3.0,9]
        JSON.ARRINDEX k a {"q":2,"p":1} => :2
        JSON.ARRINDEX k $.a 3 => (:-1)
        JSON.ARRPOP k $.a[0,0] => (9 nil)
        JSON.ARRPOP k a[0] => nil
        JSON.ARRTRIM k $..* 1 -2 => (:3 nil nil nil :0 :0 nil nil nil nil nil nil nil)
        JSON.GET k a => [[],{"p":1,"q":2},3.0]
        JSON.ARRLEN k n => -ERR Path does not exist or not an array
        JSON.ARRAPPEND k n 1 => -ERR Path does not exist or not an array
        JSON.OBJKEYS k => (a n s t)
        JSON.OBJKEYS none $ => -ERR could not perform this operation on a key that doesn't exist
        JSON.OBJLEN none $ => -ERR Path does not exist or not an object
        JSON.OBJLEN k n => -WRONGTYPE wrong type of path value - expected object
        JSON.STRAPPEND k s "\n" => :2
        JSON.TOGGLE k t => false
        JSON.TOGGLE k $.t => (:1)
        JSON.NUMINCRBY k $['n','s'] 2 => [3,null]
        JSON.NUMPOWBY k n 2 => 9
        JSON.NUMINCRBY k n 9223372036854775807 => -ERR numeric overflow
        JSON.NUMMULTBY k n 1e308 => -ERR result is not a number
        JSON.NUMMULTBY k n 1.0 => 9.0
        JSON.TYPE k $.* => (array number string boolean)
        JSON.RESP k a => ([ ([) ({ p :1 q :2) 3)
        JSON.DEBUG MEMORY k t => :4
        EVAL return{redis.call('JSON.TYPE',KEYS[1]),redis.call('JSON.NUMINCRBY',KEYS[1],'n',1)} 1 k => (object 10.0)
        MODULE LIST => ((name ReJSON ver :80000 path  args ()) (name bf ver :80000 path  args ()))"#,
    );
    let server = Server::start(Options::shards(1));
    let mut client = server.client();
    client.ask("HELLO 3");
    play(
        &mut client,
        r#"JSON.SET k $ [1,1.5,""] => OK
        JSON.NUMINCRBY k $[*] 1 => (:2 ,2.5 nil)
        JSON.TYPE k $[0] => ((integer))
        JSON.TYPE none => (nil)
        JSON.SET k $ {"a":[1.5,true,"x",{"b":[null]}]} => OK
        JSON.GET k FORMAT EXPAND $.a .none => (((,1.5 #true x %(b (nil)))) ())
        JSON.GET k FORMAT EXPAND1 $.a[*] => ((,1.5 #true "x" {"b":[null]}))
        JSON.GET k FORMAT STRINGS $ => -ERR wrong reply format
        JSON.ARRPOP k FORMAT EXPAND a => -ERR Legacy paths are supported only with FORMAT STRINGS
        JSON.ARRPOP k FORMAT EXPAND $.a => (%(b (nil)))
        JSON.ARRPOP k FORMAT EXPAND1 $.a 0 => (,1.5)
        JSON.ARRPOP k FORMAT STRINGS a 0 => true"#,
    );
}

#[test]
fn integers_of_64_bits_keep_their_digits() {
    plays(
        r#"JSON.SET k $ {"a":[18446744073709551613,9223372036854775807],"n":18446744073709551615} => OK
        JSON.TYPE k n => integer
        JSON.NUMINCRBY k $.a[*] 1 => [18446744073709551614,9223372036854775808]
        JSON.NUMINCRBY k a[0] 2 => -ERR numeric overflow
        JSON.NUMINCRBY k a[1] -1 => 9223372036854775807
        JSON.GET k $.a[?(@==$.n)] => []
        JSON.NUMINCRBY k n 1 => 1.8446744073709552e19"#,
    );
}

#[test]
fn a_merge_stores_null_and_reaches_matches_within_matches() {
    plays(
        r#"JSON.SET k $ {"a":1,"l":[2,"x"],"o":{"a":{"a":3}}} => OK
        JSON.MERGE k $.a null => OK
        JSON.MERGE k $.l[1] null => OK
        JSON.MERGE k $.new null => OK
        JSON.GET k => {"a":null,"l":[2,null],"o":{"a":{"a":3}},"new":null}
        JSON.MERGE k $..a {"z":0,"none":null} => OK
        JSON.GET k => {"a":{"z":0},"l":[2,null],"o":{"a":{"a":{"z":0},"z":0}},"new":null}
        JSON.MERGE k $.o..a {"a":null} => OK
        JSON.GET k o => {"a":{"z":0}}
        JSON.MERGE k $..a null => OK
        JSON.GET k $..a => [null,null]
        JSON.MERGE k $ null => OK
        JSON.GET k => null"#,
    );
}

#[test]
fn matches_are_changed_one_after_the_other() {
    plays(
        r#"JSON.SET k $ {"a":{"a":{"n":1,"s":"","t":true,"l":[1,2,3]}}} => OK
        JSON.NUMINCRBY k $..a..n 10 => [11,21]
        JSON.STRAPPEND k $..a..s "x" => (:1 :2)
        JSON.TOGGLE k $..a..t => (:0 :1)
        JSON.ARRPOP k $..a..l => (3 2)
        JSON.ARRAPPEND k ..a..l 7 => :3
        JSON.GET k a.a => {"n":21,"s":"xx","t":true,"l":[1,7,7]}
        JSON.SET k $ {"b":[0,[1,[2,3]]],"a":[4]} => OK
        JSON.ARRINSERT k ..* 0 9 => :3
        JSON.GET k => {"b":[9,0,[9,1,[9,2,3]]],"a":[9,4]}
        JSON.ARRPOP k $.b..* => (nil nil [9,2] nil nil 3 nil nil nil)
        JSON.GET k b => [9,0,[9,1]]
        JSON.SET k $..a 1 NX => -ERR wrong static path"#,
    );
    let server = Server::start(Options::shards(1));
    let mut client = server.client();
    let document = |inner: &str| {
        let filler = "x".repeat(20_000);
        format!(r#"{{"p":"{filler}","a":{inner},"q":"{filler}"}}"#)
    };
    assert_eq!(client.must(&args!["JSON.SET", "k", "$", document("[[1],[2]]")]), Value::ok());
    assert_eq!(client.ask("JSON.ARRAPPEND k ..* 0"), Value::Int(2));
    assert!(client.ask("JSON.GET k") == Value::bulk(document("[[1,0],[2,0],0]")));
}

#[test]
fn the_paths_of_an_mset_mean_what_they_have_matched_before() {
    plays(
        r#"JSON.SET k $ [{"s":"new","by":0},{"s":"done","by":0}] => OK
        JSON.MSET k $[?(@.s=="new")].s "done" other $ {} k $[?(@.s=="new")].by 7 => OK
        JSON.GET k => [{"s":"done","by":7},{"s":"done","by":0}]
        JSON.MSET k $[0] {} k $[0].s 1 k $[0].t 2 other $.a.b 3 => OK
        JSON.MGET k other . => ([{"s":1,"t":2},{"s":"done","by":0}] {})"#,
    );
}

#[test]
fn bad_documents_and_paths_get_a_quick_error_and_change_nothing() {
    let server = Server::start(Options::shards(1).memory_budget("64MiB"));
    let mut client = server.client();
    let nested = |depth: usize| "[".repeat(depth) + &"]".repeat(depth);
    let long = |bytes: usize| format!("\"{}\"", "a".repeat(bytes));
    let documents =
        [("deep", nested(128)), ("wide", format!("[{}0]", "0,".repeat(50_000))), ("long", long(5 << 20))];
    for (key, document) in &documents {
        assert_eq!(client.must(&args!["JSON.SET", key, "$", document]), Value::ok());
    }
    let malformed = [
        "",
        "{",
        "[1,]",
        "{\"a\":1,}",
        "01",
        "1.",
        "-",
        "1e400",
        "nul",
        "\"\\ud800\"",
        "\"\n\"",
        "1 2",
        "{1:2}",
    ];
    let mut refused: Vec<_> =
        malformed.iter().map(|text| (args!["JSON.SET", "deep", "$", text], " at line ")).collect();
    refused.extend([
        (args!["JSON.SET", "deep", "$", b"\"\xff\""], "invalid unicode"),
        (args!["JSON.SET", "deep", "$", nested(129)], "recursion limit"),
        (args!["JSON.SET", "deep", "$", "[".repeat(1 << 20)], "recursion limit"),
        (args!["JSON.SET", "deep", "$[0]", nested(128)], "recursion limit"),
        (args!["JSON.MERGE", "deep", "$[0]", nested(128)], "recursion limit"),
        (args!["JSON.ARRAPPEND", "deep", "$..*", "[]"], "recursion limit"),
        (args!["JSON.DEL", "deep", format!("${}.none", "..*".repeat(20))], "too much work"),
        (args!["JSON.DEL", "deep", format!("${}", "[0,0]".repeat(100))], "too much work"),
        (args!["JSON.DEL", "deep", format!("${}{}", "..[?@".repeat(15), "]".repeat(15))], "too much work"),
        (args!["JSON.DEL", "wide", "$[?($[*]>null)]"], "too much work"),
        (args!["JSON.TOGGLE", "wide", format!("$[?(@&&'a'=~'{}')]", r"\\w".repeat(2_000))], "too long"),
        (args!["JSON.DEL", "deep", format!("$[?{}@]", "(".repeat(10_000))], "too long"),
        (args!["JSON.DEL", "deep", format!("${}", ".a".repeat(10_000))], "too long"),
        (args!["JSON.DEL", "wide", "$[?('a'=~'(a{999}){999}')]"], "Path error"),
        (args!["JSON.SET", "wide", "$[*]", long(1 << 20)], "maximum allowed size"),
        (args!["JSON.STRAPPEND", "long", "$", long(5 << 20)], "maximum allowed size"),
        (args!["JSON.GET", "deep", "INDENT", long(1 << 20)], "too large"),
    ]);
    for (command, why) in refused {
        let began = Instant::now();
        let (error, what) = (client.must(&command).error_text(), &command[2][..command[2].len().min(40)]);
        assert!(error.contains(why), "{}: {error:?} lacks {why:?}", what.escape_ascii());
        assert!(began.elapsed() < Duration::from_secs(5), "{}: {:?}", what.escape_ascii(), began.elapsed());
    }
    for (key, document) in &documents {
        assert!(client.must(&args!["JSON.GET", key]) == Value::bulk(document), "{key}");
    }
}

#[test]
fn a_regular_expression_costs_what_its_size_says() {
    let server = Server::start(Options::shards(1));
    let mut client = server.client();
    let zips: Vec<String> = (0..1_000).map(|zip| format!(r#"{{"zip":"{zip:05}"}}"#)).collect();
    assert_eq!(client.must(&args!["JSON.SET", "zips", "$", format!("[{}]", zips.join(","))]), Value::ok());
    assert_eq!(client.ask(r#"JSON.DEL zips $[?(@.zip=~"^0{4}")]"#), Value::Int(10));
    let pattern = format!(r#"{{"texts":[""],"pattern":"{}{{1}}"}}"#, "a".repeat(1 << 20));
    assert_eq!(client.must(&args!["JSON.SET", "long", "$", pattern]), Value::ok());
    let said = client.ask("JSON.GET long $.texts[?(@=~$.pattern)]").error_text();
    assert_eq!(said, "ERR JSON Path error: the regular expression is too long");
}

/// Mostly short, and sometimes longer than several chunks.
fn random_value(random: &mut StdRng) -> Json {
    match random.random_range(0..12) {
        0 => json!("],\\\"".repeat(random.random_range(0..6_000))),
        1..4 => json!({"a": [random.random_range(0..9)], "b": "x".repeat(random.random_range(0..900))}),
        4..6 => json!([]),
        _ => json!(random.random_range(-99..99)),
    }
}

/// Changes an array of the model, and returns the command that does the same.
fn random_edit(random: &mut StdRng, name: &str, array: &mut Vec<Json>) -> Vec<Vec<u8>> {
    let (path, value, at) = (format!("$.{name}"), random_value(random), random.random_range(0..=array.len()));
    let (text, end) = (value.to_string(), (at + random.random_range(1..30)).min(array.len()));
    match random.random_range(0..24) {
        kind if kind < 14 || at == array.len() => {
            array.insert(at, value);
            args!["JSON.ARRINSERT", "k", path, at.to_string(), text]
        }
        14..20 => {
            array[at] = value;
            args!["JSON.SET", "k", format!("{path}[{at}]"), text]
        }
        20..23 => {
            let step = random.random_range(1..9);
            (at..end).step_by(step).rev().for_each(|at| drop(array.remove(at)));
            args!["JSON.DEL", "k", format!("{path}[{at}:{end}:{step}]")]
        }
        _ => {
            *array = array[at / 8..end].to_vec();
            args!["JSON.ARRTRIM", "k", path, (at / 8).to_string(), (end - 1).to_string()]
        }
    }
}

#[test]
fn a_document_agrees_with_a_model_while_it_grows_and_shrinks_and_after_a_crash() {
    let mut server = Server::start(Options::shards(1).memory_budget("64MiB"));
    let (mut random, mut client) = (StdRng::seed_from_u64(21), server.client());
    let (mut model, mut lens) = (json!({"a": [], "b": [], "c": []}), Vec::new());
    client.must(&args!["JSON.SET", "k", "$", model.to_string()]);
    for step in 0..2_500 {
        let name = ["a", "b", "c"][random.random_range(0..3)];
        let mut command = random_edit(&mut random, name, model[name].as_array_mut().expect("an array"));
        if step % 600 == 599 {
            (model, command) = (json!({"a": [], "b": [], "c": []}), args!["JSON.CLEAR", "k", "$.*"]);
        }
        assert_eq!(client.must(&command).error_text(), "", "step {step}");
        if step % 500 == 250 {
            client.begin_flush();
            server.kill9();
            server.restart();
            client = server.client();
        }
        let text = model.to_string();
        assert!(client.ask("JSON.GET k") == Value::bulk(&text), "step {step}");
        lens.push(text.len());
    }
    assert!(lens.iter().any(|len| *len > 100_000) && lens[600] < 30_000);
}

#[test]
fn a_small_change_of_a_large_document_is_small_in_the_log() {
    let mut server = Server::start(Options::shards(1));
    let mut client = server.client();
    let items: Vec<_> = (0..20_000).map(|id| json!({"id": id, "text": "x".repeat(30)})).collect();
    client.must(&args!["JSON.SET", "k", "$", json!({"first": 1, "items": items}).to_string()]);
    play(
        &mut client,
        r#"JSON.SET k $.first "longer" => OK
        JSON.ARRINSERT k items 0 1 => :20001
        JSON.NUMINCRBY k items[9000].id 100000 => 108999
        JSON.MERGE k $ {"first":null,"last":1} => OK"#,
    );
    server.kill9();
    let mut capture = std::process::Command::new(haypile_tests::harness::haypile_binary());
    let lines = haypile_tests::old::succeeds(capture.arg("binlog").arg(server.data_dir()));
    let records = lines.lines().map(|line| serde_json::from_str::<Json>(line).expect("it is JSON"));
    let records: Vec<_> = records.filter(|record| record["from"] == "json").collect();
    let operations: Vec<_> =
        records.iter().map(|of| of["operations"].as_array().expect("a list").len()).collect();
    assert!(operations.len() == 5 && operations[0] > 100, "{operations:?}");
    assert!(operations[1..].iter().all(|count| *count <= 5), "{operations:?}");
}
