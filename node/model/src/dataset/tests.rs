use super::*;

const PAIRS: &str = concat!(
    r#"{"messages":[{"content":"Café, s'il vous plaît?","role":"user"},{"content":"Très \"bien\"\nmerci","role":"assistant"}]}"#,
    "\n",
    r#"{"messages":[{"content":"2+2","role":"user"},{"content":"4","role":"assistant"}]}"#,
    "\n",
);

#[test]
fn every_file_format_parses_to_the_same_examples() {
    let csv = "prompt,completion\n\"Café, s'il vous plaît?\",\"Très \"\"bien\"\"\nmerci\"\n2+2,4\n";
    let excel = "sep=;\r\nSupport log;\r\n;\r\nID; Question ;ANSWER;\r\n1;Café, s'il vous plaît?;\"Très \"\"bien\"\"\nmerci\";\r\n2;2+2;4;\r\n;;\r\n";
    let utf16 = format!("\u{feff}{}", excel[7..].replace(';', "\t"));
    let array = r#"[{"instruction": "Café, s'il vous plaît?", "input": "", "output": "Très \"bien\"\nmerci"},
        {"conversations": [{"from": "human", "value": "2+2"}, {"from": "gpt", "value": 4}]}]"#;
    let expected = Dataset::parse(PAIRS.as_bytes()).unwrap().examples;
    for bytes in [
        csv.as_bytes().to_vec(),
        format!("\u{feff}{}", csv.replace('\n', "\r")).into_bytes(),
        excel.chars().map(|c| c as u8).collect(),
        utf16.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        array.as_bytes().to_vec(),
        Dataset::parse(csv.as_bytes()).unwrap().to_jsonl().into_bytes(),
    ] {
        let shown = String::from_utf8_lossy(&bytes);
        assert_eq!(
            Dataset::parse(&bytes).map(|data| data.examples).as_ref(),
            Ok(&expected),
            "{shown}"
        );
    }
}

#[test]
fn an_error_reports_its_line_number() {
    for (bytes, error) in [
        (
            &b"{\"text\": \"a\"}\n\n{\"text\": \"b\n{\"text\": \"c\"}"[..],
            "line 3: invalid JSON",
        ),
        (
            b"{\"text\": \"a\"}\n{\"text\": \"b\"\n{\"text\": \"c\"}",
            "line 2: invalid JSON",
        ),
        (b"{\"text\": \"a\"}\n{\"text\": \"\xe9\"}", "line 2: invalid UTF-8"),
        (b"{\"text\": \"a\"}\n{\"prompt\": \"b\"}", "line 2: expected `messages`"),
        (
            b"[{\"text\": \"a\"},\n{\"text\": \"b\"}",
            "line 2: the array is not closed",
        ),
        (
            br#"{"messages": [{"role": "user", "content": "a"}]}"#,
            "line 1: a conversation needs",
        ),
        (
            br#"{"messages": [{"role": "bot", "content": "a"}]}"#,
            "line 1: message 1: `role` must be",
        ),
        (
            br#"{"conversations": [{"from": "bot", "value": "a"}]}"#,
            "line 1: message 1: `from` must be system, human or gpt",
        ),
        (
            br#"{"conversations": [{"value": "a"}]}"#,
            "line 1: message 1: `from` is missing",
        ),
        (
            br#"{"conversations": [{"from": "gpt"}]}"#,
            "line 1: message 1: `value` is missing",
        ),
        (
            b"prompt,completion\n\"a\nb\",c\n\nd,\n",
            "line 5: `completion` is empty",
        ),
        (b"prompt,completion\na,b\nc, d,e\n", "line 3: 3 cells"),
        (
            b"prompt,completion\na,\"b\nc,d\ne,\"f\"\n",
            "line 2: a quote is not closed",
        ),
        (b"# note\n{\"text\": \"a\"}", "line 1: invalid JSON"),
        (b"a,b\n1,2\n", "line 1: expected a header"),
        (b"text\nonly one\n", "line 2: at least 2 examples"),
        (b"PK\x03\x04\xff", "line 1: this is not a text file"),
    ] {
        let message = Dataset::parse(bytes).unwrap_err().to_string();
        assert!(message.starts_with(error), "{message}, not {error}");
    }
}

/// Parses two copies of a row, in which `PAIR`, `USER` and `ANSWER` stand for the usual fields.
fn parse_row(fields: &str) -> Result<Dataset, LineError> {
    let row = format!("{{{fields}}}\n")
        .replace("PAIR", r#""prompt": "q", "completion": "a""#)
        .replace("USER", r#""role": "user", "content": "q""#)
        .replace("ANSWER", r#""role": "assistant", "content": "a""#);
    Dataset::parse(row.repeat(2).as_bytes())
}

/// The first conversation, with the learned turns in brackets.
fn outline(data: &Dataset) -> String {
    let Example::Messages(messages) = &data.examples[0] else {
        panic!("{data:?}")
    };
    let show = |message: &Message| match (message.role, message.weight) {
        ("assistant", None) => format!("[{}]", message.content),
        _ => message.content.clone(),
    };
    messages.iter().map(show).collect::<Vec<_>>().join(" ")
}

#[test]
fn fields_that_change_an_example_are_honoured() {
    for (row, expected) in [
        (
            r#"PAIR, "history": [["h", "i"]], "System Prompt": "s""#,
            "s h [i] q [a]",
        ),
        (r#"PAIR, "history": [{USER}, {ANSWER, "train": false}]"#, "q a q [a]"),
        (r#"PAIR, "input": "[]", "context": "c""#, "q\n\n[]\n\nc [a]"),
        (
            r#"PAIR, "label": true, "tools": "[]", "images": [], "messages": null"#,
            "q [a]",
        ),
        (r#""system": "s", "conversations": [{USER}, {ANSWER}]"#, "s q [a]"),
        (
            r#""messages": [{USER}, {ANSWER, "weight": 0}, {USER}, {ANSWER, "weight": 1}]"#,
            "q a q [a]",
        ),
        (
            r#""messages": [{USER, "loss_weight": 0.0}, {ANSWER, "loss_weight": 1.0}]"#,
            "q [a]",
        ),
        (
            r#""prompt": [{USER}, {ANSWER}, {USER}], "completion": [{ANSWER}]"#,
            "q a q [a]",
        ),
        (
            r#""prompt": [{"type": "text", "value": "q"}], "completion": [{"text": "a"}]"#,
            "q [a]",
        ),
    ] {
        let data = parse_row(row).unwrap();
        assert_eq!((&*outline(&data), data.warnings()), (expected, vec![]), "{row}");
        assert_eq!(Dataset::parse(data.to_jsonl().as_bytes()), Ok(data));
    }
}

#[test]
fn padding_after_a_delimiter_is_not_learned() {
    for (header, expected) in [("prompt, completion", "q [a]"), ("prompt,completion", "q [ a]")] {
        let data = Dataset::parse(format!("{header}\nq, a\nq, a\n").as_bytes()).unwrap();
        assert_eq!(outline(&data), expected);
    }
}

#[test]
fn a_rejection_names_what_the_file_holds() {
    for (row, expected) in [
        (r#""chosen": "a", "rejected": "b""#, "preference pairs"),
        (r#""input": {}, "preferred_output": [{ANSWER}]"#, "preference pairs"),
        (r#"PAIR, "images": ["1.jpg"]"#, "holds images"),
        (r#"PAIR, "tools": [{}]"#, "tool definitions"),
        (r#"PAIR, "weight": 0.5"#, "`weight` is `0.5`"),
        (r#"PAIR, "label": "bad""#, "`label` is `bad`"),
        (r#"PAIR, "label": false"#, "found 0; skipped 2 of 2"),
        (r#"PAIR, "input": {"a": 1}"#, "`input` must be text"),
        (r#"PAIR, "history": [["h"]]"#, "`history` must hold"),
        (r#""text": "a", "label": 0"#, "classification data"),
        (r#""messages": [{USER}, {ANSWER, "weight": 0}]"#, "skipped 2 of 2"),
        (r#""messages": [{USER, "train": true}]"#, "only assistant messages"),
        (r#""messages": [{ANSWER, "thinking": "t"}]"#, "separate reasoning"),
        (r#""messages": [{ANSWER, "tool_calls": [{}]}]"#, "tool calls"),
        (r#""messages": [{"from": "function_call"}]"#, "tool calls"),
        (r#""messages": [{"from": "observation"}]"#, "tool results"),
        (
            r#""system": "s", "messages": [{"role": "system", "content": "t"}]"#,
            "differs",
        ),
        (r#""text": [{"type": "image", "text": ""}]"#, "holds images"),
        (r#""text": [{"text": "a", "train": false}]"#, "its own weight"),
    ] {
        let error = parse_row(row).unwrap_err().what;
        assert!(error.contains(expected), "{row}: {error}");
    }
    let error = Dataset::parse(b"Prompt;Chosen;Rejected\nq;a;b\n").unwrap_err();
    assert!(error.what.contains("preference pairs"), "{error}");
}

#[test]
fn ignored_fields_and_skipped_rows_are_reported() {
    let data = parse_row(r#""id": 1, "text": "t", "messages": [{USER, "name": "n"}, {ANSWER}]"#).unwrap();
    assert_eq!(data.warnings(), ["ignored fields: `id`, `messages[].name`, `text`"]);
    let csv =
        b",prompt,,completion,Label,history\n0,q,x,bad,FALSE\n1,q,,a,TRUE,\"[[\"\"h\"\",\"\"i\"\"]]\"\n2,q,,a,1\n";
    let data = Dataset::parse(csv).unwrap();
    assert_eq!(outline(&data), "h [i] q [a]");
    assert_eq!(
        data.warnings(),
        [
            "skipped 1 of 3 examples, whose `label`, `weight` or `train` is false or 0",
            "ignored fields: `column_1`, `column_3`"
        ]
    );
}
