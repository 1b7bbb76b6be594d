//! Formats a key, in the same way for all commands and for the page.
//!
//! Keys that differ in invisible ways must look different, and ordinary words in any script must stay readable. The
//! only tool is a visible escape, because many terminals ignore direction marks, and a copied key would contain them.

use icu_normalizer::ComposingNormalizerBorrowed;
use icu_properties::props::{
    BidiClass, BidiMirroringGlyph, BidiPairedBracketType, EnumeratedProperty, GeneralCategory,
    GeneralCategoryGroup, JoiningType,
};
use unicode_width::UnicodeWidthChar;

use crate::text::is_unprintable;

const NON_JOINER: char = '\u{200c}';
const JOINER: char = '\u{200d}';
const SINHALA_VIRAMA: char = '\u{dca}';
/// The letters that follow a virama and a joiner in ordinary Sinhala spelling.
const SINHALA_YA_AND_RA: [char; 2] = ['\u{dba}', '\u{dbb}'];

/// Returns the key with an escape such as `\u{a0}` for each character that could make it look like another key.
pub(crate) fn shown_key(key: &str) -> String {
    let mut shown = String::with_capacity(key.len());
    let mut cluster_start = 0;
    for (at, char) in key.char_indices() {
        let end = at + char.len_utf8();
        let place = Place { before: &key[..at], cluster: &key[cluster_start..at], char, after: &key[end..] };
        if place.is_hard_to_see() || place.is_reordered() || !is_normalized(&key[cluster_start..end]) {
            shown.extend(char.escape_unicode());
            cluster_start = end;
        } else {
            shown.push(char);
            cluster_start = if is_mark(char) { cluster_start } else { at };
        }
    }
    shown
}

/// A character of a key, and its surroundings.
struct Place<'a> {
    before: &'a str,
    /// The end of `before`: the last character with its marks. It is empty after an escape.
    cluster: &'a str,
    char: char,
    after: &'a str,
}

impl Place<'_> {
    /// Returns `true` if a reader could miss or misread the character here.
    fn is_hard_to_see(&self) -> bool {
        let Self { before, cluster, char, after } = *self;
        match char {
            ' ' => before.is_empty() || before.ends_with(' ') || after.is_empty() || after.starts_with(' '),
            '\\' => after.starts_with("u{"),
            // Persian and Sinhala words need these two, in places where they change the letters' shapes.
            NON_JOINER => !(cluster.starts_with(joins_next) && after.starts_with(joins_previous)),
            JOINER => !(cluster.ends_with(SINHALA_VIRAMA) && after.starts_with(SINHALA_YA_AND_RA)),
            _ if is_unprintable(char) => true,
            // A repeated mark is drawn on top of the first one.
            _ => is_mark(char) && (!cluster.starts_with(char::is_alphabetic) || cluster.contains(char)),
        }
    }

    /// Returns `true` if the character follows a right-to-left word, and starts text that would move to the word's left.
    ///
    /// Numbers and bracket pairs do that, so `WORD:1` is drawn like `1:WORD`. The `u` of an escape ends the right-to-left run.
    fn is_reordered(&self) -> bool {
        if !self.cluster.starts_with(is_right_to_left) || is_mark(self.char) {
            return false;
        }
        let is_directionless =
            |&char: &char| !is_right_to_left(char) && BidiClass::for_char(char) != BidiClass::LeftToRight;
        [self.char].into_iter().chain(self.after.chars()).take_while(is_directionless).any(|char| {
            BidiClass::for_char(char) == BidiClass::EuropeanNumber
                || BidiMirroringGlyph::for_char(char).paired_bracket_type == BidiPairedBracketType::Open
        })
    }
}

/// Returns `true` for text in NFC. Of all spellings that are drawn alike, such as `é` and `e` with an accent, only that
/// one goes without an escape.
fn is_normalized(text: &str) -> bool {
    text.is_ascii() || ComposingNormalizerBorrowed::new_nfc().is_normalized(text)
}

/// Returns `true` for a character that attaches to the previous one, such as a vowel sign.
fn is_mark(char: char) -> bool {
    !matches!(char, '\0'..='\x7f' | NON_JOINER | JOINER)
        && (GeneralCategoryGroup::Mark.contains(GeneralCategory::for_char(char)) || char.width() == Some(0))
}

/// Arabic digits count too, because they give their direction to the punctuation around them.
fn is_right_to_left(char: char) -> bool {
    matches!(
        BidiClass::for_char(char),
        BidiClass::RightToLeft | BidiClass::ArabicLetter | BidiClass::ArabicNumber
    )
}

fn joins_next(char: char) -> bool {
    JoiningType::for_char(char) == JoiningType::DualJoining
}

fn joins_previous(char: char) -> bool {
    matches!(JoiningType::for_char(char), JoiningType::DualJoining | JoiningType::RightJoining)
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use unicode_bidi::{BidiInfo, Level};

    use super::*;

    #[test]
    fn ordinary_words_are_not_escaped() {
        for key in [
            "order:42",
            r"DOMAIN\user:nightly job",
            "straße:café:Việt",
            "हिन्दी:कुंजी",
            "ที่นั่ง:12",
            "தமிழ்:বাংলা:ខ្មែរ:မြန်မာ:བོད་ཡིག",
            "注文:한국어:ｶﾞｲﾄﾞ:🔒",
            "7:שָׁלוֹם עולם:job:(مَرْحَبًا)",
            "طلب:١٢",
            "نامه\u{200c}ها",
            "ශ්\u{200d}රී",
        ] {
            assert_eq!(shown_key(key), key);
        }
    }

    #[test]
    fn invisible_differences_are_escaped() {
        for (key, shown) in [
            ("cafe\u{301}", r"cafe\u{301}"),
            ("\u{212a}elvin", r"\u{212a}elvin"),
            ("\u{1112}\u{1161}", "\u{1112}\\u{1161}"),
            ("\u{e17}\u{e48}\u{e48}", "\u{e17}\u{e48}\\u{e48}"),
            ("\u{301}a:\u{301}", r"\u{301}a:\u{301}"),
            ("a\u{200c}b\u{200d}c", r"a\u{200c}b\u{200d}c"),
            ("\u{627}\u{200c}\u{628}", "\u{627}\\u{200c}\u{628}"),
            ("a\u{fe0f}\u{3164}\u{2800}\u{3000}\u{e000}", r"a\u{fe0f}\u{3164}\u{2800}\u{3000}\u{e000}"),
            ("\x1b[2J\n\u{202e}", r"\u{1b}[2J\u{a}\u{202e}"),
        ] {
            assert_eq!(shown_key(key), shown);
        }
    }

    /// Returns the characters from left to right, as Unicode's bidirectional algorithm draws them.
    fn drawn(text: &str) -> String {
        let info = BidiInfo::new(text, Some(Level::ltr()));
        let levels = info.reordered_levels_per_char(&info.paragraphs[0], 0..text.len());
        let chars: Vec<_> = text.chars().collect();
        let glyph = |at: usize| {
            let mirrored = BidiMirroringGlyph::for_char(chars[at]).mirroring_glyph;
            mirrored.filter(|_| levels[at].is_rtl()).unwrap_or(chars[at])
        };
        BidiInfo::reorder_visual(&levels).into_iter().map(glyph).collect::<String>().trim().replace("  ", " ")
    }

    #[test]
    fn no_two_short_keys_are_drawn_alike() {
        let (mut keys, mut seen) = (vec![String::new()], HashMap::new());
        for _ in 0..5 {
            let longer = |key| "a\u{5d0}\u{628}1\u{661}:() ".chars().map(move |char| format!("{key}{char}"));
            keys = keys.iter().flat_map(longer).collect();
            for key in &keys {
                assert_eq!(seen.insert(drawn(&shown_key(key)), key.clone()), None, "{key:?}");
            }
        }
    }
}
