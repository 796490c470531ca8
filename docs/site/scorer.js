// Ranks search results.  Sphinx gives most matches the same score and sorts them by title, which
// would put the numbered decisions before the pages for users.
var Scorer = {
  score: ([page, , , , score]) => {
    if (/^docs\/(use\/|operate\/|concepts\/|tutorial|guarantees)/.test(page)) return score + 0.5;
    return /^(docs\/reference\/|README$)/.test(page) ? score : score / 4;
  },

  // A scorer must repeat Sphinx's default weights.
  objNameMatch: 11,
  objPartialMatch: 6,
  objPrio: { 0: 15, 1: 5, 2: -5 },
  objPrioDefault: 0,
  title: 15,
  partialTitle: 7,
  term: 5,
  partialTerm: 2,
};
