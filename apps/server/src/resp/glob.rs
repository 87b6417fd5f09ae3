//! Key patterns of Redis; pure.

/// Returns whether a key matches a pattern with `*`, `?`, `[abc]`, `[^a-c]` and the escape `\`.
/// The run time is at most proportional to the product of both lengths.
pub fn matches(mut pattern: &[u8], mut key: &[u8]) -> bool {
    // This holds the rest of the pattern and of the key after the last star. After a mismatch, that
    // star takes one more byte of the key.
    let mut backtrack: Option<(&[u8], &[u8])> = None;
    loop {
        if let [b'*', rest @ ..] = pattern {
            backtrack = Some((rest, key));
            pattern = rest;
            continue;
        }

        let matched = match (pattern, key) {
            ([], []) => return true,
            ([], _) | (_, []) => None,
            (_, [byte, key_rest @ ..]) => {
                match_element(pattern, *byte).map(|rest| (rest, key_rest))
            }
        };
        (pattern, key) = match (matched, backtrack) {
            (Some(matched), _) => matched,
            (None, Some((after_star, [_, key_rest @ ..]))) => {
                backtrack = Some((after_star, key_rest));
                (after_star, key_rest)
            }
            (None, _) => return false,
        };
    }
}

/// Returns the pattern after its first element if that element matches this byte.
fn match_element(pattern: &[u8], byte: u8) -> Option<&[u8]> {
    match pattern {
        [] => None,
        [b'?', rest @ ..] => Some(rest),
        [b'[', rest @ ..] => match_class(rest, byte),
        [b'\\', escaped, rest @ ..] => (*escaped == byte).then_some(rest),
        [plain, rest @ ..] => (*plain == byte).then_some(rest),
    }
}

/// Matches a character class; an unclosed one extends to the end of the pattern.
fn match_class(pattern: &[u8], byte: u8) -> Option<&[u8]> {
    let (is_negated, mut pattern) = match pattern {
        [b'^', rest @ ..] => (true, rest),
        _ => (false, pattern),
    };

    let mut is_in_class = false;
    loop {
        pattern = match pattern {
            [] => break,
            [b']', rest @ ..] => {
                pattern = rest;
                break;
            }
            [b'\\', escaped, rest @ ..] => {
                is_in_class |= *escaped == byte;
                rest
            }
            [low, b'-', high, rest @ ..] => {
                // The bounds may come in either order.
                let range = *low.min(high)..=*low.max(high);
                is_in_class |= range.contains(&byte);
                rest
            }
            [plain, rest @ ..] => {
                is_in_class |= *plain == byte;
                rest
            }
        }
    }
    (is_in_class != is_negated).then_some(pattern)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_like_in_redis() {
        for (pattern, key, expected) in [
            ("*", "", true),
            ("*", "abc", true),
            ("h?llo", "hello", true),
            ("h?llo", "hllo", false),
            ("h*llo", "heeeello", true),
            ("h*llo", "heeeell", false),
            ("h[ae]llo", "hallo", true),
            ("h[ae]llo", "hillo", false),
            ("h[^e]llo", "hallo", true),
            ("h[^e]llo", "hello", false),
            ("h[a-c]llo", "hbllo", true),
            ("h[c-a]llo", "hbllo", true),
            ("h[a-c]llo", "hdllo", false),
            ("a\\*b", "a*b", true),
            ("a\\*b", "axb", false),
            ("[\\]]", "]", true),
            ("a[b", "ab", true),
            ("", "", true),
            ("", "a", false),
            ("a*b*c", "a__b__b__c", true),
            ("a*b*c", "a__c__b", false),
        ] {
            let found = matches(pattern.as_bytes(), key.as_bytes());
            assert_eq!(found, expected, "{pattern} {key}");
        }
    }

    /// Backtracking to every star would take exponential time.
    #[test]
    fn pattern_with_many_stars_is_fast() {
        let pattern = "a*".repeat(2_000) + "b";
        assert!(!matches(pattern.as_bytes(), "a".repeat(4_000).as_bytes()));
    }
}
