//! Splits an iptables rule into options, and assigns each option to its match or target.

/// The options of the matches and targets that are evaluated as a unit. Every other option is parsed as a
/// condition of the rule, regardless of its position.
const EXTENSION_OPTIONS: &[(&str, &str)] = &[
    ("limit", "--limit --limit-burst"),
    (
        "hashlimit",
        "--hashlimit --hashlimit-upto --hashlimit-above --hashlimit-burst --hashlimit-mode --hashlimit-name \
         --hashlimit-srcmask --hashlimit-dstmask --hashlimit-htable-size --hashlimit-htable-max \
         --hashlimit-htable-expire --hashlimit-htable-gcinterval --hashlimit-rate-match --hashlimit-rate-interval",
    ),
    ("connlimit", "--connlimit-upto --connlimit-above --connlimit-mask --connlimit-saddr --connlimit-daddr"),
    (
        "recent",
        "--set --rcheck --update --remove --seconds --reap --hitcount --rttl --name --rsource --rdest --mask",
    ),
    ("rpfilter", "--loose --validmark --accept-local --invert"),
    ("policy", "--dir --pol --strict --reqid --spi --proto --mode --tunnel-src --tunnel-dst --next"),
    (
        "set",
        "--match-set --set --return-nomatch --update-counters --update-subcounters --packets-eq --packets-lt \
         --packets-gt --bytes-eq --bytes-lt --bytes-gt",
    ),
    ("rt", "--rt-type --rt-segsleft --rt-len --rt-0-res --rt-0-addrs --rt-0-not-strict"),
    ("frag", "--fragid --fraglen --fragres --fragfirst --fragmore --fraglast"),
    ("tcpmss", "--mss"),
    (
        "time",
        "--timestart --timestop --weekdays --monthdays --datestart --datestop --contiguous --kerneltz \
         --localtz --utc",
    ),
    ("REJECT", "--reject-with"),
    ("DNAT", "--to-destination --random --persistent"),
    ("SNAT", "--to-source --random --random-fully --persistent"),
    ("MASQUERADE", "--to-ports --random --random-fully"),
    ("REDIRECT", "--to-ports --random"),
    ("TPROXY", "--on-port --on-ip --tproxy-mark"),
    ("TCPMSS", "--set-mss --clamp-mss-to-pmtu"),
    ("CT", "--notrack --helper --timeout --ctevents --expevents --zone --zone-orig --zone-reply"),
    (
        "LOG",
        "--log-level --log-prefix --log-tcp-sequence --log-tcp-options --log-ip-options --log-uid --log-macdecode",
    ),
    ("NFLOG", "--nflog-group --nflog-prefix --nflog-range --nflog-size --nflog-threshold"),
    ("ULOG", "--ulog-nlgroup --ulog-prefix --ulog-cprange --ulog-qthreshold"),
    ("SET", "--add-set --del-set --exist --timeout --map-set --map-mark --map-prio --map-queue"),
    ("TTL", "--ttl-set --ttl-dec --ttl-inc"),
    ("HL", "--hl-set --hl-dec --hl-inc"),
    ("MARK", "--set-mark --set-xmark --and-mark --or-mark --xor-mark"),
    (
        "CONNMARK",
        "--set-mark --set-xmark --and-mark --or-mark --xor-mark --save-mark --restore-mark --mask --nfmask \
         --ctmask --left-shift-mark --right-shift-mark",
    ),
];
/// Options whose value is free text, which may look like an option.
const FREE_TEXT_OPTIONS: [&str; 8] = [
    "--comment",
    "--log-prefix",
    "--nflog-prefix",
    "--ulog-prefix",
    "--string",
    "--hex-string",
    "--name",
    "--hashlimit-name",
];
/// Bounds the time spent on one rule: each option is compared with the options before it.
const MAX_OPTIONS_PER_RULE: usize = 256;

/// An option with its values.
pub(super) struct RuleOption<'o> {
    pub(super) name: &'o str,
    pub(super) values: Vec<&'o str>,
    pub(super) negated: bool,
    /// For one of [`EXTENSION_OPTIONS`]: the index of the `-m` or `-j` option that it belongs to.
    pub(super) owning_match_or_target_index: Option<usize>,
}

impl<'o> RuleOption<'o> {
    pub(super) fn require_first_value(&self) -> Result<&'o str, String> {
        self.values.first().copied().ok_or_else(|| format!("option {} requires a value", self.name))
    }

    pub(super) fn parse_error_message(&self) -> String {
        format!("cannot parse `{} {}`", self.name, self.values.join(" "))
    }

    /// Parses the option's value with `parse`. Fails unless there is exactly one valid value.
    pub(super) fn parse_value<T>(&self, parse: impl FnOnce(&'o str) -> Option<T>) -> Result<T, String> {
        parse(self.require_first_value()?)
            .filter(|_| self.values.len() == 1)
            .ok_or_else(|| self.parse_error_message())
    }

    pub(super) fn parse_number(&self) -> Result<u32, String> {
        self.parse_value(|text| require_no_octal_numbers(text)?.parse().ok())
    }
}

/// A match or target, with those of its options that [`EXTENSION_OPTIONS`] lists.
pub(super) struct Extension<'o> {
    pub(super) name: &'o str,
    pub(super) options: Vec<&'o RuleOption<'o>>,
}

impl<'o> Extension<'o> {
    /// Returns the match or target that `option`, which is at `index` in `options`, names.
    pub(super) fn new(
        option: &RuleOption<'o>,
        index: usize,
        options: &'o [RuleOption<'o>],
    ) -> Result<Extension<'o>, String> {
        if option.negated {
            return Err(format!("option {} cannot be negated", option.name));
        }
        let name: &'o str = option.parse_value(Some)?;
        let mut owned: Vec<&'o RuleOption<'o>> = Vec::new();
        for candidate in options.iter().filter(|other| other.owning_match_or_target_index == Some(index)) {
            // Only an IPsec policy has several elements, which repeat the same options.
            if name != "policy" && owned.iter().any(|earlier| earlier.name == candidate.name) {
                return Err(format!("option {} may be used only once", candidate.name));
            }
            owned.push(candidate);
        }
        Ok(Extension { name, options: owned })
    }

    pub(super) fn find(&self, name: &str) -> Option<&'o RuleOption<'o>> {
        self.options.iter().copied().find(|option| option.name == name)
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.find(name).is_some()
    }

    /// Returns the first value of an option, or `None` if the option or its value is absent.
    pub(super) fn value(&self, name: &str) -> Option<&'o str> {
        self.find(name)?.values.first().copied()
    }

    /// Returns the value of a numeric option, or `None` if the option is absent.
    pub(super) fn number(&self, name: &str) -> Result<Option<u32>, String> {
        self.find(name).map(RuleOption::parse_number).transpose()
    }
}

/// Groups the words of a rule into options.
pub(super) fn parse_options(args: &[String]) -> Result<Vec<RuleOption<'_>>, String> {
    let mut options: Vec<RuleOption<'_>> = Vec::new();
    let mut negated: bool = false;
    for arg in args {
        if options.len() > MAX_OPTIONS_PER_RULE {
            return Err(format!("the rule has more than {MAX_OPTIONS_PER_RULE} options"));
        }
        let is_text: bool = options
            .last()
            .is_some_and(|last| last.values.is_empty() && FREE_TEXT_OPTIONS.contains(&last.name));
        match options.last_mut() {
            _ if arg == "!" && !is_text => negated = true,
            _ if arg.starts_with('-') && !is_text => {
                let (name, values): (&str, Vec<&str>) =
                    arg.split_once('=').map_or((arg, Vec::new()), |(name, value)| (name, vec![value]));
                if !arg.starts_with("--") && arg.len() > 2 {
                    return Err(format!(
                        "cannot parse `{arg}`: an option and its value must be separate words"
                    ));
                }
                let (name, owning_match_or_target_index): (&str, Option<usize>) =
                    resolve_option_name_and_extension(name, &options)?;
                options.push(RuleOption { name, values, negated, owning_match_or_target_index });
                negated = false;
            }
            Some(last) => {
                // Old releases print `-s ! 10.0.0.0/8`.
                last.negated |= std::mem::take(&mut negated);
                last.values.push(arg);
            }
            None => return Err(format!("expected an option, found `{arg}`")),
        }
    }
    if negated { Err("the rule ends with `!`".to_owned()) } else { Ok(options) }
}

/// Returns the full name of an option, and the index of the earlier match or target that it belongs to.
///
/// iptables accepts unique abbreviations. An abbreviated condition stays as it is and counts as unsupported, which
/// is safe. An abbreviated `--jump` must be expanded, or the verdict would be lost.
fn resolve_option_name_and_extension<'o>(
    name: &'o str,
    earlier: &[RuleOption<'_>],
) -> Result<(&'o str, Option<usize>), String> {
    let mut candidates: Vec<(&str, Option<usize>)> =
        vec![("--jump", None), ("--goto", None), ("--match", None)];
    for (index, option) in earlier.iter().enumerate().rev() {
        if matches!(option.name, "-m" | "--match" | "-j" | "--jump")
            && let Some((_, names)) =
                EXTENSION_OPTIONS.iter().find(|(extension, _)| option.values == [*extension])
        {
            candidates.extend(names.split(' ').map(|name| (name, Some(index))));
        }
    }
    candidates.retain(|(full, _)| full.starts_with(name));
    match (candidates.iter().find(|(full, _)| *full == name), candidates.first()) {
        (Some(exact), _) => Ok(*exact),
        (None, None) => Ok((name, None)),
        (None, Some(first)) if candidates.iter().all(|(full, _)| *full == first.0) => Ok(*first),
        (None, Some(_)) => Err(format!("the abbreviation `{name}` is ambiguous")),
    }
}

/// Returns the text unless a number in it has a leading zero, which iptables reads as octal.
pub(super) fn require_no_octal_numbers(text: &str) -> Option<&str> {
    let is_octal: fn(&str) -> bool = |part| part.len() > 1 && part.starts_with('0') && !part.contains(':');
    (!text.split(['.', '/', '-']).any(is_octal)).then_some(text)
}

/// Splits a line as `iptables-restore` does: a quote may open within a word, and the closing quote ends the word.
/// Returns `None` if a quote is not closed.
pub(super) fn split_args(line: &str) -> Option<Vec<String>> {
    let (mut tokens, mut characters) = (Vec::new(), line.chars().peekable());
    loop {
        while characters.next_if(|c| c.is_whitespace()).is_some() {}
        let mut token: String =
            std::iter::from_fn(|| characters.next_if(|c| !c.is_whitespace() && *c != '"')).collect();
        if characters.next_if_eq(&'"').is_some() {
            loop {
                match characters.next()? {
                    '"' => break,
                    '\\' => token.push(characters.next()?),
                    c => token.push(c),
                }
            }
        } else if token.is_empty() {
            return Some(tokens);
        }
        tokens.push(token);
    }
}
