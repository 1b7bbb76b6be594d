//! Fuzz tests. For any arguments and any item, the macro must not panic: it emits either an expansion, or a
//! compile error plus the original item.

use std::panic::{RefUnwindSafe, catch_unwind};

use fastrand::Rng;
use proc_macro2::{Delimiter, Group, TokenStream, TokenTree};

use crate::attribute;

mod conflicts;

/// Realistic argument lists, valid and invalid.
const ARGS: [&str; 14] = [
    r#"key = "order:{order_id}", ttl = 30, wait = "2s""#,
    r#"key = "{a}:{b.c[0].d()}:{Self::N}", renew = false"#,
    r#"key = "{a:>5}{{{b:?}}}", on_busy = skip, on_error = log"#,
    r#"key = format!("{}", a), ttl = Duration::from_secs(a)"#,
    r#"key = "k", on_busy = |e| drop(e), on_error = handlers::error"#,
    r#"key = "k", max_hold = "1h 30m", at_least = "500ms", ttl = "1m""#,
    r#"key = "{self.tenant}", guard = lock, locks = self.locks"#,
    r#"crate = ::platform::locks, key = "k", fenced, on_lost = finish, wait = forever"#,
    r#"key = "", ttl = 0, expire = 3, leaseTime = 4"#,
    r#"key = "{a}{b}", key = "{", wait = "5", on_busy = log"#,
    r#"keys = a.iter().map(|b| key!("k:{b.c}")), shared"#,
    r#"keys = vec!["{a}", format!("{}", "{")], permits = 200"#,
    r#""k""#,
    "",
];

/// Realistic items, valid and invalid.
const ITEMS: [&str; 14] = [
    "pub async fn fulfil(order_id: u64) -> Result<Receipt, OrderError> { charge(order_id).await }",
    "async fn f(&mut self, Path((a, b)): Path<(u8, String)>, c @ [_, ..]: [u8; 4]) -> Option<u8> { None }",
    "async fn g<'a, T: Ord + 'a, const N: usize>(self: Arc<Self>, mut a: &'a T) -> &'a T where T: Copy { a }",
    "fn h(a: u8) -> Pin<Box<dyn Future<Output = u8> + Send>> { Box::pin(async move { a }) }",
    "fn i(a: u8) -> impl Future<Output = io::Result<()>> + Send { async move { Ok(()) } }",
    "fn j(a: u8) -> BoxFuture<'static, u8> { async move { a }.boxed() }",
    "fn k(a: u8) -> impl Future { println!(); async move { a } }",
    "fn plain(a: u8) -> u8 { a }",
    "const fn constant() -> u8 { 1 }",
    "async fn no_body(&self, a: u8) -> u8;",
    "pub(crate) struct Thing { a: u8 }",
    "impl Thing { async fn f(&self) {} }",
    "#[instrument(skip(a))] #[must_use] async unsafe extern \"C\" fn l(r#type: u8, #[cfg(x)] a: u8, _: u8) {}",
    "async fn inner() { #![allow(unused)] #[distributed_lock(key = \"k\")] async fn f() {} f().await }",
];

/// Identifiers and literals that are meaningful in arguments or items, and near misses.
const WORDS: &str = r#"
    key ttl wait renew fair max_hold at_least on_busy on_error on_lost fenced guard locks crate detach once done_if on_done
    respond skip log cancel finish forever self Self async fn move mut ref pub const unsafe extern impl dyn where trait
    struct default Box pin Future Result _ r#type 30 0 1.5 18446744073709551616 'c' b"x" 'static true
    "10s" "5" "{a}" "{" "{a}{b}" "{:?}" "{a:" "\u{e9}{\n}" "{((a}" "99999999999d"
"#;
/// Punctuation that is meaningful in arguments or items.
const PUNCTUATION: &str = "= , : ; . < > & | # ! ? - @ * +";
/// The number of seeds for each randomised test.
const SEEDS: u64 = 3000;

fn tokens(text: &str) -> TokenStream {
    text.parse().expect("tokens")
}

/// Generates and mutates token streams.
struct Fuzzer {
    random: Rng,
    words: Vec<TokenTree>,
    punctuation: Vec<TokenTree>,
}

impl Fuzzer {
    fn token(&mut self, depth: u8) -> TokenTree {
        match self.random.u8(0..10) {
            0..2 if depth > 0 => {
                let delimiters =
                    [Delimiter::Brace, Delimiter::Bracket, Delimiter::Parenthesis, Delimiter::None];
                Group::new(delimiters[self.random.usize(0..4)], self.random_tokens(6, depth - 1)).into()
            }
            0..6 => self.words[self.random.usize(0..self.words.len())].clone(),
            _ => self.punctuation[self.random.usize(0..self.punctuation.len())].clone(),
        }
    }

    /// Returns a random sequence of tokens.
    fn random_tokens(&mut self, longest: usize, depth: u8) -> TokenStream {
        (0..self.random.usize(0..longest)).map(|_| self.token(depth)).collect()
    }

    /// Applies one random typo, often inside a nested group.
    fn mistyped(&mut self, stream: TokenStream) -> TokenStream {
        let mut tokens: Vec<_> = stream.into_iter().collect();
        let groups = tokens.iter_mut().filter_map(|token| match token {
            TokenTree::Group(group) => Some(group),
            _ => None,
        });
        if let Some(group) = self.random.choice(groups.collect::<Vec<_>>())
            && self.random.u8(0..3) > 0
        {
            *group = Group::new(group.delimiter(), self.mistyped(group.stream()));
            return tokens.into_iter().collect();
        }
        let at = self.random.usize(0..=tokens.len());
        match self.random.u8(0..5) {
            0 if at < tokens.len() => drop(tokens.remove(at)),
            1 if at < tokens.len() => tokens.insert(at, tokens[at].clone()),
            2 if at < tokens.len() => tokens.swap(at, at.saturating_sub(1)),
            // Simulates code that is still being typed.
            3 => tokens.truncate(at),
            _ => tokens.insert(at, self.token(3)),
        }
        tokens.into_iter().collect()
    }
}

/// Returns whether the macro emitted a compile error. Panics if the error is not followed by the original
/// item.
fn is_rejected(args: &TokenStream, item: &TokenStream) -> bool {
    let out = attribute(args.clone(), item).to_string();
    let rejected = out.starts_with(":: core :: compile_error !");
    assert!(!rejected || out.ends_with(&item.to_string()), "the expansion `{out}` does not contain `{item}`");
    rejected
}

/// Runs `check` once per seed, and reports the seed that fails.
fn with_seeds(check: impl Fn(&mut Fuzzer) + RefUnwindSafe) {
    for seed in 0..SEEDS {
        let run = || {
            let [words, punctuation] = [WORDS, PUNCTUATION].map(|text| tokens(text).into_iter().collect());
            check(&mut Fuzzer { random: Rng::with_seed(seed), words, punctuation });
        };
        assert!(catch_unwind(run).is_ok(), "failed with seed {seed}");
    }
}

#[test]
fn any_tokens_give_an_expansion_or_an_error() {
    with_seeds(|fuzzer| {
        let (args, item) = (fuzzer.random_tokens(12, 3), fuzzer.random_tokens(12, 3));
        is_rejected(&args, &item);
        is_rejected(&tokens(fuzzer.random.choice(ARGS).expect("arguments")), &item);
        is_rejected(&args, &tokens(fuzzer.random.choice(ITEMS).expect("an item")));
    });
}

#[test]
fn typing_mistakes_give_an_expansion_or_an_error() {
    with_seeds(|fuzzer| {
        let [args, item] = [&ARGS[..], &ITEMS].map(|texts| {
            let text = tokens(fuzzer.random.choice(texts).expect("a text"));
            (0..fuzzer.random.u8(0..4)).fold(text, |text, _| fuzzer.mistyped(text))
        });
        is_rejected(&args, &item);
    });
}

#[test]
fn correct_arguments_are_accepted_on_every_kind_of_function() {
    for args in &ARGS[4..6] {
        for item in &ITEMS[..6] {
            assert!(!is_rejected(&tokens(args), &tokens(item)), "{args} on {item}");
        }
    }
}

/// Editors complete code from the expansion, so the macro must accept a body that is not valid Rust yet.
#[test]
fn a_half_typed_body_is_passed_through() {
    // Editors add the missing closing brackets before they expand a macro.
    for body in ["order.", "let x = ", "match order { Some() }", "Self::", "if x { } else", "let _: Vec<"] {
        let body = tokens(body);
        for item in [
            format!("async fn f(order: Order) -> Result<u8, LockError> {{ {body} }}"),
            format!("fn f(order: Order) -> BoxFuture<'static, u8> {{ Box::pin(async move {{ {body} }}) }}"),
        ] {
            let out = attribute(tokens(ARGS[4]), &tokens(&item)).to_string();
            assert!(out.contains(&body.to_string()) && !out.contains("compile_error"), "{item}: {out}");
        }
    }
}

#[test]
fn a_half_typed_attribute_keeps_the_item() {
    for args in
        ["k", "key", "key =", r#"key = "order:{order_id}", t"#, r#"key = "a", ttl ="#, r#"key = "{", "#]
    {
        assert!(is_rejected(&tokens(args), &tokens(ITEMS[0])), "{args}");
    }
}
