// The JavaScript counterpart of guide.py. Usage: node guide.mjs RECIPES TREE
// RECIPES is the file with the manual's recipes, which printed.py extracts.
import { runPlan } from "./plans.mjs";

const { default: recipesFor } = await import(process.argv[2]);
const { Stele, SteleError } = await import(`${process.argv[3]}/deploy/javascript/stele.mjs`);

function connect(urls) {
  try {
    return recipesFor(new Stele({ region: urls }), SteleError);
  } catch (error) {
    // Release 0.8 accepts only a list.
    if (!(error instanceof TypeError)) throw error;
    return recipesFor(new Stele(urls), SteleError);
  }
}

async function make(recipes, call) {
  const name = call.operation.replace(/_(.)/g, (_, letter) => letter.toUpperCase());
  let value = call.argument;
  for (const step of name === "login" ? ["newLink", "logIn"] : [name]) {
    value = await recipes[step](value);
  }
  if (!value && name !== "logOut") call.error = "no result";
}

const logIn = (recipes) => make(recipes, { operation: "login", argument: "warm-up" });
await runPlan({ connect, logIn, make, SteleError });
