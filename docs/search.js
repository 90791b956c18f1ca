// How the site's search ranks. Sphinx would put a field named "prefill" before the page about prefill.
var Scorer = { title: 15, partialTitle: 7, objNameMatch: 11, objPartialMatch: 4, objPrio: {}, objPrioDefault: 0, term: 5, partialTerm: 2 };
