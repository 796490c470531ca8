// Ranks search results.  Sphinx gives most matches the same score, so the guides get a little more,
// and the changelog less.
var Scorer = {
  score: ([page, , , , score]) => {
    if (/^docs\/(use\/|operate\/|concepts\/|tutorial|guarantees)/.test(page)) return score + 0.5;
    return page === "CHANGELOG" ? score / 4 : score;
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

// A search finds only the pages of its own part (parts.py).  A scorer cannot drop a result.
const searchAllPages = Search._performSearch;
Search._performSearch = (...query) => {
  const form = document.querySelector(".sidebar-search-container").dataset;
  const isInternal = (page) => form.internalPrefixes.split(" ").some((prefix) => page.startsWith(prefix));
  return searchAllPages(...query).filter(([page]) => isInternal(page) === isInternal(form.page));
};
