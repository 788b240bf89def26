// Caches the data of a view for each service, and fetches it again when the service's applied index or the search
// changes.

import { request } from "./node.js";
import { localReport, scheduleRender, services, shardedRouter, state } from "./state.js";

const cache = new Map(); // view and service -> { appliedIndex, search, data, isLoading, failedAt }

/** Return { service: data } from the cache, and refresh stale entries in the background. */
export function fetchView(view, names = services(), right = "look", search = "") {
  const results = {};
  for (const service of names) {
    // This node does not see every write of a sharded service, so its views are refreshed with each report.
    const appliedIndex = shardedRouter(localReport(), service)
      ? state.at
      : localReport().groups.find((group) => group.service === service).applied_index;
    const key = `${view} ${service}`;
    const entry = cache.get(key) ?? { appliedIndex: -1, search, data: null, isLoading: false, failedAt: -1 };
    cache.set(key, entry);
    // A failed request is repeated only after the next report, because every render would otherwise send another.
    if (
      (appliedIndex !== entry.appliedIndex || search !== entry.search) &&
      !entry.isLoading &&
      entry.failedAt !== state.at
    ) {
      entry.isLoading = true;
      request(`/-/data?${new URLSearchParams({ service, view, ...(search && { search }) })}`, { right })
        .then((data) => Object.assign(entry, { data, appliedIndex, search }))
        .catch(() => Object.assign(entry, { failedAt: state.at }))
        .finally(() => {
          entry.isLoading = false;
          scheduleRender();
        });
    }
    if (entry.data) results[service] = entry.data;
  }
  return results;
}
