//! Files as spreadsheets save them.

use super::*;
use serde_json::json;

fn read(bytes: impl Into<Vec<u8>>) -> Result<Vec<Value>, Vec<(u64, String)>> {
    read_with(bytes, &ColumnChoice::default())
}

fn read_with(bytes: impl Into<Vec<u8>>, choice: &ColumnChoice) -> Result<Vec<Value>, Vec<(u64, String)>> {
    let text = decode(&bytes.into(), encoding_rs::UTF_8).map_err(|fault| vec![(fault.line, fault.text)])?;
    let (rows, faults) = parse(&text, &["tokens"], choice);
    if !faults.is_empty() {
        return Err(faults.into_iter().map(|fault| (fault.line, fault.text)).collect());
    }
    Ok(rows.iter().map(|row| serde_json::from_str(&row.json).unwrap()).collect())
}

#[test]
fn every_way_to_save_a_sheet_gives_the_same_customers() {
    let plain = "name,plan,anchor,suspended,tokens\nMüller,pro,2026-03-17,true,1500000\nb,,,,\n";
    let expected = vec![
        json!({"name": "Müller", "plan": "pro", "anchor": "2026-03-17", "suspended": true, "limits": {"tokens": "1500000"}}),
        json!({"name": "b", "plan": null, "anchor": null, "suspended": false, "limits": {"tokens": null}}),
    ];
    let tabs = format!("\u{feff}{}", plain.replace(',', "\t").replace('\n', "\r\n"));
    let files: [Vec<u8>; 12] = [
        plain.into(),
        format!("\u{feff}{}", plain.replace('\n', "\r\n")).into(),
        plain.replace('\n', "\r").into(),
        format!("Customers, March 2026\n\n{plain}").into(),
        format!("Export;;;;\n;;;;\n{}", plain.replace(',', ";")).into(),
        format!("```csv\n{plain}```\n").into(),
        plain.replace("2026-03-17", "17 Mar 2026").into(),
        tabs.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        "sep=;\nName;Plan;Anchor;Suspended;Tokens;;\nMüller;pro;17.03.2026;WAHR;1.500.000,00;;\nb\n;;;;;;\n".into(),
        "\nCustomer, plan, anchor, suspended, limits.tokens\n\"Müller\",pro,3/17/2026,TRUE,\"1,500,000\"\n\nb\n".into(),
        "name,plan,anchor,suspended,tokens\nMüller,pro,2026/03/17,1,1.50E+06\nb,,,0,".into(),
        format!("{}\r\n\r\n{}", expected[0], expected[1]).into(),
    ];
    for file in files {
        assert_eq!(read(&*file).as_ref(), Ok(&expected), "{}", String::from_utf8_lossy(&file));
    }
}

#[test]
fn a_stray_byte_is_named_by_its_line_and_changes_no_other_name() {
    let file = [b"name\n", "Müller\n".as_bytes(), b"Gr\xf6\xdfe\n"].concat();
    let faults = read(file).unwrap_err();
    assert!(matches!(&faults[..], [(3, text)] if text.contains("--encoding")), "{faults:?}");

    let western = encoding_rs::WINDOWS_1252;
    assert_eq!(decode(&western.encode("Müller").0, western).unwrap(), "Müller");
    assert_eq!(decode("\u{feff}Müller".as_bytes(), western).unwrap(), "Müller", "a byte order mark wins");
}

#[test]
fn names_stay_as_they_are() {
    let rows = read("name\n007\n1E5\n\"a, \"\"b\"\"\"\n'=1+1\n''=1+1\n'tis\n").unwrap();
    assert_eq!(
        Vec::from_iter(rows.iter().map(|row| &row["name"])),
        ["007", "1E5", "a, \"b\"", "=1+1", "'=1+1", "'tis"]
    );
}

#[test]
fn text_does_not_become_a_limit_of_zero() {
    for cell in ["E5", ",000"] {
        assert_eq!(read(format!("name,tokens\na,\"{cell}\"\n")).unwrap()[0]["limits"]["tokens"], cell);
    }
}

#[test]
fn what_could_be_misread_is_refused_with_its_line() {
    for (file, line, mend) in [
        ("", 1, "names of its columns"),
        ("PK\u{3}\u{4}", 1, "CSV UTF-8"),
        ("acme,pro\n", 1, "no column `name`"),
        ("name,token\na,1\nb,2\n", 1, "did you mean `tokens`"),
        ("name,tokens\na,1\nTotal,1\n", 3, "looks like a sum"),
        ("name,plan,Plan\n", 1, "twice"),
        ("name\na\n\n\na\n", 5, "line 2 too"),
        ("name,plan\n\"a\nb\",pro\n,pro\n", 4, "`name` is missing"),
        ("name,tokens\na,1,000\n", 2, "in quotes"),
        ("name,tokens\na,1.000\n", 2, "without separators"),
        ("name,tokens\na,1.23457E+12\n", 2, "lost digits"),
        ("name\n1.23457E+12\n", 2, "as text"),
        ("name,tokens\na,1.23E+11\n", 2, "lost digits"),
        ("name,tokens\na,1.20E+11\n", 2, "lost digits"),
        ("name;tokens\na;1,23E+08\n", 2, "lost digits"),
        ("name\nac\u{200b}me\n", 2, "invisible"),
        ("name\na\u{a0}b\n", 2, "no-break"),
        ("name\n“acme”\n", 2, "curly"),
        ("name\nacme\nacme\u{200b}\n", 3, "line 2 too"),
        ("name,anchor,suspended\na,03/04/2026,maybe\n", 2, "21:00; also `suspended`"),
        ("name\n1E+12\n", 2, "as text"),
        ("name,plan,tokens\na,pro,700\nb", 3, "ends within this row"),
        ("name,plan\na,pro\n\"b,pro\nc,pro\n", 3, "not closed"),
        ("name,anchor\na,3.17.2026\n", 2, "3.17.2026"),
        ("name,anchor\na,17 Mar 26\n", 2, "17 Mar 26"),
        ("Customers\n\nname,suspended\na,maybe\n", 4, "true or false"),
        ("name,anchor\na,03/04/2026\n", 2, "2026-03-17"),
        ("name,suspended\na,maybe\n", 2, "true or false"),
        ("[{\"name\": \"a\"}]", 1, "one object on each line"),
        ("{\"name\": \"a\"}\n{\"name\": 7}", 2, "no text"),
    ] {
        let faults = read(file).unwrap_err();
        assert!(
            matches!(&faults[..], [(at, text)] if *at == line && text.contains(mend)),
            "{file}: {faults:?}"
        );
    }
}

#[test]
fn quotes_and_invisible_characters_are_no_part_of_a_name() {
    for (cell, name) in [
        (r#" "acme""#, "acme"),
        (r#"  "a, ""b"", ""c""" "#, r#"a, "b", "c""#),
        (r#"="00123""#, "00123"),
        (r#""=""00123""""#, "00123"),
        ("\u{feff}acme\u{a0}\u{200b}", "acme"),
        ("a\u{200c}b", "a\u{200c}b"),
        (r#"the "best""#, r#"the "best""#),
    ] {
        assert_eq!(read(format!("plan, \"name\"\npro,{cell}\n")).unwrap()[0]["name"], name);
    }
}

#[test]
fn a_billing_system_s_times_are_read() {
    use quorate_config::customers::time;
    for cell in [
        "1773740460",
        "1773740460000",
        "2026-03-17 09:41:00 UTC",
        "2026-03-17 9:41 GMT",
        "2026-03-17 10:41:00 +0100",
        "2026-03-17 09:41:00.123+00",
        "2026-03-17 09:41:00 +0000 UTC",
        "3/17/2026 9:41 AM",
        "March 17, 2026 9:41 am",
        "17-Mar-2026 09:41",
    ] {
        let rows = read(format!("name,anchor\na,\"{cell}\"\n")).unwrap();
        assert_eq!(time(rows[0]["anchor"].as_str().unwrap()), time("2026-03-17T09:41:00Z"), "{cell}");
    }
}

#[test]
fn flags_choose_the_columns_of_an_export_and_never_its_display_names() {
    let read = |column: &[(&str, &str)], skip: &[&str], skip_unknown| {
        let column = column.iter().map(|&(field, title)| (field.into(), title.into())).collect();
        let choice =
            ColumnChoice { column, skip: skip.iter().map(ToString::to_string).collect(), skip_unknown };
        read_with("id,Name,Email,Tier\ncus_1,Acme,a@b,pro\n", &choice).map_err(|faults| format!("{faults:?}"))
    };
    let chosen = [("name", "ID"), ("plan", "Tier")];
    for rows in [read(&chosen, &["email"], false), read(&chosen, &[], true)] {
        assert_eq!(rows.unwrap(), [json!({"name": "cus_1", "plan": "pro", "limits": {}})]);
    }
    assert_eq!(read(&[], &["id"], true).unwrap()[0]["name"], "Acme");
    for (refused, says) in [
        (read(&[], &[], false), "`Email`, `Tier`"),
        (read(&[], &[], true), "--column name=id"),
        (read(&chosen, &["Emial"], true), "`Email`"),
        (read(&chosen, &["id"], true), "twice"),
        (read(&[("name", "id"), ("token", "Tier")], &[], true), "did you mean `tokens`"),
    ] {
        assert!(refused.as_ref().unwrap_err().contains(says), "{refused:?}");
    }
}
