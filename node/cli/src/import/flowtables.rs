//! Removes flowtables from an nftables script, for kernels that cannot load them. A flowtable only speeds up
//! flows that the rules have already accepted.

/// Returns `script` without its flowtables and with the same line numbers. A `flow add` statement becomes a
/// counter, but only at the end of its rule, because it also acts as a condition for the statements after it.
pub(super) fn remove_flowtables(script: &str) -> String {
    let mut open_braces: usize = 0;
    let mut result: String = String::new();
    for line in script.lines() {
        let words: Vec<&str> = line.split('#').next().unwrap_or_default().split_whitespace().collect();
        if open_braces > 0 || matches!(words[..], ["flowtable", _, "{", ..] | ["add", "flowtable", ..]) {
            let rest: &str = skip_block(line, &mut open_braces);
            result.push_str(rest);
        } else {
            result.push_str(&replace_flow_statement(line).unwrap_or_else(|| line.to_owned()));
        }
        result.push('\n');
    }
    result
}

/// Counts the braces in `line`, and returns the text after the brace that closes the block, if it has one.
fn skip_block<'l>(line: &'l str, open_braces: &mut usize) -> &'l str {
    for (index, character) in line.char_indices().take_while(|(_, character)| *character != '#') {
        match character {
            '{' => *open_braces += 1,
            '}' if *open_braces <= 1 => {
                *open_braces = 0;
                return &line[index + 1..];
            }
            '}' => *open_braces -= 1,
            _ => {}
        }
    }
    ""
}

/// Returns the line with a counter in place of its `flow add @NAME`, or `None` if it has no such final statement.
fn replace_flow_statement(line: &str) -> Option<String> {
    let (before, after): (&str, &str) =
        line.split_once("flow add @").or_else(|| line.split_once("flow offload @"))?;
    let rest: &str = after.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || "_-./".contains(c));
    let next: &str = rest.trim_start().trim_start_matches("counter").trim_start();
    let ends_rule: bool =
        next.is_empty() || next.starts_with([';', '}', '#']) || next.starts_with("comment ");
    ends_rule.then(|| format!("{before}counter{rest}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flowtables_vanish_and_lines_stay() {
        let script = "table inet t {\n flowtable f {\n  devices = { a, b } # }\n }\n chain c {\n\
                      ip protocol tcp flow add @f\nflow offload @f counter; drop\n }\n}\n";
        let expected =
            "table inet t {\n\n\n\n chain c {\nip protocol tcp counter\ncounter counter; drop\n }\n}\n";
        assert_eq!(remove_flowtables(script), expected);
    }

    /// Fails if the `accept` would apply to first packets, which `flow add` does not let through.
    #[test]
    fn statement_before_a_verdict_stays() {
        assert_eq!(remove_flowtables("flow add @f accept\n"), "flow add @f accept\n");
    }
}
