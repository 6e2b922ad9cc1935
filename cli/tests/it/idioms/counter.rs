//! Finds the dense idioms in the syntax tree of one file.
//!
//! There are no types here, so each idiom is recognised by a shape that plain code does not have. In doubt, a place is
//! not counted.

use std::path::PathBuf;

use proc_macro2::Span;
use syn::punctuated::Punctuated;
use syn::spanned::Spanned;
use syn::visit::{self, Visit};
use syn::{Attribute, Expr, ExprMethodCall, FnArg, GenericArgument, Lit, Pat, PathArguments, ReturnType, Token, Type};

const VAGUE_NAMES: [&str; 4] = ["known", "found", "of", "one"];
/// A chain is long if it has this many calls, and `CHAIN_CLOSURES_MIN` closures. The second condition spares builders.
const CHAIN_CALLS_MIN: usize = 7;
const CHAIN_CLOSURES_MIN: usize = 2;

/// A way of writing that saves lines at the reader's cost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Idiom {
    LocalClosure,
    TupleLet,
    FilterAsIf,
    ThenAsIf,
    MatchOnBool,
    VagueName,
    TupleResult,
    TupleParameter,
    LongChain,
}

impl Idiom {
    pub const ALL: [Idiom; 9] = [
        Idiom::LocalClosure,
        Idiom::TupleLet,
        Idiom::FilterAsIf,
        Idiom::ThenAsIf,
        Idiom::MatchOnBool,
        Idiom::VagueName,
        Idiom::TupleResult,
        Idiom::TupleParameter,
        Idiom::LongChain,
    ];

    /// How to say the same plainly.
    pub fn remedy(self) -> &'static str {
        match self {
            Idiom::LocalClosure => "in place of `let f = |x| ..`, write a function or a method",
            Idiom::TupleLet => "in place of `let (a, b) = (x, y)`, give each value its own `let`",
            Idiom::FilterAsIf => "in place of `.filter(|_| condition)`, write an `if`",
            Idiom::ThenAsIf => "in place of `condition.then(..)` or `.then_some(..)`, write an `if`",
            Idiom::MatchOnBool => "in place of a `match` on `true` and `false`, write an `if`",
            Idiom::VagueName => "in place of `known`, `found`, `of` or `one`, name what the variable holds",
            Idiom::TupleResult => "in place of a tuple, return a struct with named fields",
            Idiom::TupleParameter => "in place of `(a, b): (A, B)`, take separate parameters or a struct",
            Idiom::LongChain => "split the long chain of calls and closures with a named value, or write a loop",
        }
    }
}

/// One use of an idiom.
pub struct Use {
    pub idiom: Idiom,
    pub line: usize,
}

/// What one file contains, apart from its code for tests.
#[derive(Default)]
pub struct Counter {
    pub uses: Vec<Use>,
    /// The modules that have files of their own, as paths from this module.
    pub submodules: Vec<PathBuf>,
    /// The path of the inline module that is being visited.
    module: PathBuf,
    /// A trait dictates the signatures of its implementations.
    is_in_trait_impl: bool,
}

impl Counter {
    pub fn count(source: &str) -> syn::Result<Counter> {
        let mut counter = Counter::default();
        counter.visit_file(&syn::parse_file(source)?);
        Ok(counter)
    }

    fn note(&mut self, idiom: Idiom, span: Span) {
        let line = span.start().line;
        self.uses.push(Use { idiom, line });
    }

    /// Counts one call of a chain, without its receiver.
    fn visit_call(&mut self, call: &ExprMethodCall) {
        let closure_inputs = match call.args.first() {
            Some(Expr::Closure(closure)) => Some(Vec::from_iter(&closure.inputs)),
            _ => None,
        };
        match (call.method.to_string().as_str(), closure_inputs.as_deref()) {
            ("filter", Some([Pat::Wild(_)])) => self.note(Idiom::FilterAsIf, call.method.span()),
            // Orderings and futures have a `then` too, but theirs takes no closure without inputs.
            ("then", Some([])) | ("then_some", _) => self.note(Idiom::ThenAsIf, call.method.span()),
            _ => {}
        }

        for argument in &call.args {
            self.visit_expr(argument);
        }
    }
}

impl<'ast> Visit<'ast> for Counter {
    fn visit_item_mod(&mut self, module: &'ast syn::ItemMod) {
        if is_for_tests(&module.attrs) {
            return;
        }

        self.module.push(module.ident.to_string());
        if module.content.is_none() {
            self.submodules.push(self.module.clone());
        }
        visit::visit_item_mod(self, module);
        self.module.pop();
    }

    fn visit_item_impl(&mut self, block: &'ast syn::ItemImpl) {
        if is_for_tests(&block.attrs) {
            return;
        }

        let was_in_trait_impl = std::mem::replace(&mut self.is_in_trait_impl, block.trait_.is_some());
        visit::visit_item_impl(self, block);
        self.is_in_trait_impl = was_in_trait_impl;
    }

    fn visit_item_fn(&mut self, function: &'ast syn::ItemFn) {
        if !is_for_tests(&function.attrs) {
            visit::visit_item_fn(self, function);
        }
    }

    fn visit_impl_item_fn(&mut self, method: &'ast syn::ImplItemFn) {
        if !is_for_tests(&method.attrs) {
            visit::visit_impl_item_fn(self, method);
        }
    }

    fn visit_signature(&mut self, signature: &'ast syn::Signature) {
        if !self.is_in_trait_impl {
            if let ReturnType::Type(_, result) = &signature.output
                && is_tuple_result(result)
            {
                self.note(Idiom::TupleResult, signature.ident.span());
            }
            for input in &signature.inputs {
                if let FnArg::Typed(parameter) = input
                    && matches!(*parameter.pat, Pat::Tuple(_))
                {
                    self.note(Idiom::TupleParameter, parameter.span());
                }
            }
        }
        visit::visit_signature(self, signature);
    }

    fn visit_local(&mut self, local: &'ast syn::Local) {
        // `let (Some(a), Some(b)) = (x, y) else` is one test of two values, which is plain.
        if let Some(init) = &local.init
            && init.diverge.is_none()
        {
            match (without_type(&local.pat), &*init.expr) {
                (_, Expr::Closure(_)) => self.note(Idiom::LocalClosure, local.let_token.span),
                (Pat::Tuple(_), Expr::Tuple(_)) => self.note(Idiom::TupleLet, local.let_token.span),
                _ => {}
            }
        }
        visit::visit_local(self, local);
    }

    fn visit_expr_match(&mut self, choice: &'ast syn::ExprMatch) {
        if choice.arms.iter().any(|arm| is_bool(&arm.pat)) {
            self.note(Idiom::MatchOnBool, choice.match_token.span);
        }
        visit::visit_expr_match(self, choice);
    }

    fn visit_pat_ident(&mut self, binding: &'ast syn::PatIdent) {
        if VAGUE_NAMES.iter().any(|name| binding.ident == name) {
            self.note(Idiom::VagueName, binding.ident.span());
        }
        visit::visit_pat_ident(self, binding);
    }

    fn visit_field_pat(&mut self, field: &'ast syn::FieldPat) {
        // In `Read { known }`, the type has chosen the name.
        if field.colon_token.is_some() {
            visit::visit_field_pat(self, field);
        }
    }

    /// Gets the last call of a chain, and visits the whole chain, so that its beginning is not counted as another.
    fn visit_expr_method_call(&mut self, last: &'ast ExprMethodCall) {
        let mut calls = vec![last];
        let mut receiver = &*last.receiver;
        loop {
            receiver = match receiver {
                Expr::MethodCall(call) => {
                    calls.push(call);
                    &call.receiver
                }
                Expr::Try(tried) => &tried.expr,
                Expr::Await(awaited) => &awaited.base,
                _ => break,
            };
        }

        let arguments = calls.iter().flat_map(|call| &call.args);
        let closures = arguments.filter(|argument| matches!(argument, Expr::Closure(_)));
        if calls.len() >= CHAIN_CALLS_MIN && closures.count() >= CHAIN_CLOSURES_MIN {
            self.note(Idiom::LongChain, receiver.span());
        }

        self.visit_expr(receiver);
        for call in calls.into_iter().rev() {
            self.visit_call(call);
        }
    }

    /// Looks into the macros whose arguments are expressions, such as `format!` and `vec!`.
    fn visit_macro(&mut self, invocation: &'ast syn::Macro) {
        if let Ok(arguments) = invocation.parse_body_with(Punctuated::<Expr, Token![,]>::parse_terminated) {
            for argument in &arguments {
                self.visit_expr(argument);
            }
        }
    }
}

/// Whether an item has `#[cfg(test)]`, alone or as the first of several conditions.
fn is_for_tests(attributes: &[Attribute]) -> bool {
    for attribute in attributes {
        if let syn::Meta::List(list) = &attribute.meta
            && list.path.is_ident("cfg")
        {
            let condition = list.tokens.to_string().replace(' ', "");
            if condition == "test" || condition.starts_with("all(test,") || condition.starts_with("any(test,") {
                return true;
            }
        }
    }
    false
}

fn without_type(pattern: &Pat) -> &Pat {
    match pattern {
        Pat::Type(typed) => &typed.pat,
        _ => pattern,
    }
}

fn is_bool(pattern: &Pat) -> bool {
    matches!(pattern, Pat::Lit(literal) if matches!(literal.lit, Lit::Bool(_)))
}

/// Whether this is a tuple, also inside `Option` or `Result`. Collections of pairs are plain.
fn is_tuple_result(result: &Type) -> bool {
    match result {
        Type::Tuple(tuple) => tuple.elems.len() > 1,
        Type::Path(named) => wrapped_type(&named.path).is_some_and(is_tuple_result),
        _ => false,
    }
}

/// The `T` of `Option<T>`, of `Result<T, E>`, or of an alias such as `FsResult<T>`.
fn wrapped_type(path: &syn::Path) -> Option<&Type> {
    let wrapper = path.segments.last()?;
    if wrapper.ident != "Option" && !wrapper.ident.to_string().ends_with("Result") {
        return None;
    }

    let PathArguments::AngleBracketed(generics) = &wrapper.arguments else {
        return None;
    };
    match generics.args.first()? {
        GenericArgument::Type(inner) => Some(inner),
        _ => None,
    }
}

mod tests {
    use super::Idiom::*;
    use super::*;

    /// The idioms in the body of a function.
    fn idioms(body: &str) -> Vec<Idiom> {
        let counter = Counter::count(&format!("fn sample() {{ {body} }}")).unwrap();
        counter.uses.iter().map(|used| used.idiom).collect()
    }

    #[test]
    fn each_dense_sample_counts_once() {
        let samples = [
            (LocalClosure, "let double = |x| 2 * x;"),
            (LocalClosure, "let ask = async move || node.ask().await;"),
            (TupleLet, "let (a, mut b) = (1, 2);"),
            (TupleLet, "let (a, b): (u8, u8) = (1, 2);"),
            (FilterAsIf, "name.filter(|_| is_wanted).unwrap();"),
            (ThenAsIf, "is_wanted.then(|| 1);"),
            (ThenAsIf, r#"println!("{:?}", is_wanted.then_some(1));"#),
            (MatchOnBool, "match a < b { true => 1, false => 2 };"),
            (VagueName, "let found = 1;"),
            (VagueName, "nodes.any(|known| known.is_up);"),
            (VagueName, "let Read { version: known } = read;"),
            (TupleResult, "fn split() -> (u8, u8) {}"),
            (TupleResult, "impl A { fn split() -> FsResult<Option<(u8, u8)>> {} }"),
            (TupleParameter, "fn add((a, b): (u8, u8)) {}"),
            (LongChain, "a.b().c(|x| x).await?.d().e(|x| x).f().g().h().i();"),
        ];
        for (idiom, sample) in samples {
            assert_eq!(idioms(sample), [idiom], "{sample}");
        }
    }

    #[test]
    fn plain_code_counts_nothing() {
        let samples = [
            "let names = nodes.iter().filter(|node| node.is_up).map(|node| node.name).collect();",
            "let (sender, receiver) = channel();",
            "let (Some(a), Some(b)) = (x, y) else { return };",
            "a.cmp(b).then(c.cmp(d)); future.then(|answer| answer);",
            "match (a, b) { (true, false) => 1, _ => 2 };",
            "let Read { known } = Read::of(known_nodes);",
            "fn pairs() -> Result<Vec<(u8, u8)>> {} fn nothing() -> Result<()> {}",
            "impl Iterator for A { fn size_hint(&self) -> (usize, Option<usize>) {} }",
            "Command::new(a).arg(b).arg(c).arg(d).arg(e).arg(f).output().map_err(|error| error);",
            r#"let text = "let (a, b) = (1, 2);"; /* let found = 1; */"#,
        ];
        for sample in samples {
            assert_eq!(idioms(sample), [], "{sample}");
        }
    }

    #[test]
    fn code_for_tests_is_left_out() {
        let source = r#"
            mod shipped;
            mod outer { mod inner; }
            #[cfg(test)] mod tests;
            #[cfg(any(test, feature = "testing"))] fn helper() { let found = 1; }
            #[cfg(test)] impl A { fn helper() { let found = 1; } }
            impl A { #[cfg(test)] fn helper() { let found = 1; } }
            #[cfg(not(test))] fn real() { let found = 1; }
        "#;
        let counter = Counter::count(source).unwrap();

        assert_eq!(counter.submodules, ["shipped", "outer/inner"].map(PathBuf::from));
        assert_eq!(Vec::from_iter(counter.uses.iter().map(|used| used.line)), [8]);
    }
}
